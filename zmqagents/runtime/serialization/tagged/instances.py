"""How dataclasses and pydantic models are written and read, field by field.

The type tables here are those of the fields; the shape of the place adds the class itself if needed.

A dataclass is built by calling it, so that its ``__init__`` and ``__post_init__`` run; fields outside of ``__init__``
are set afterwards. A pydantic model is written by pydantic, including custom serializers and excluded fields. Only its
*open* fields, whose plain data may be ambiguous, are written here. It is built by ``model_validate``, which gets the
open fields as finished instances, so that every value is still validated.
"""

from __future__ import annotations

import dataclasses
from typing import Any, TypeAlias

from pydantic import BaseModel, RootModel

from zmqagents.runtime.serialization.annotations import initvars
from zmqagents.runtime.serialization.names import describe
from zmqagents.runtime.serialization.shape import Shape, UnfitError, dump_parts, kind_of, load_parts


class DataclassInstance:
    """A dataclass, with the shape of each field."""

    def __init__(self, cls: type[Any], shapes: dict[str, Shape]) -> None:
        self._cls = cls
        self._fields = shapes
        self._open = [(name, shape) for name, shape in shapes.items() if not shape.closed]
        self.closed = not self._open
        self._late = [field.name for field in dataclasses.fields(cls) if not field.init]
        self._required_initvars = [field.name for field in initvars(cls) if field.default is dataclasses.MISSING]

    def exact(self, value: Any) -> bool:
        return all(shape.exact(getattr(value, name, None)) for name, shape in self._open)

    def dump(self, value: Any, *, binary: bool) -> tuple[Any, dict[str, Any]]:
        if self._required_initvars:
            missing = self._required_initvars[0]
            raise UnfitError(f"{describe(self._cls)} can't be built again without its InitVar {missing!r}")
        return _dump_fields(self._fields, value, binary=binary)

    def load(self, data: Any, tables: dict[str, Any]) -> Any:
        _check_fields(self._cls, data)
        values = load_parts(self._fields, data, tables)
        late = {name: values.pop(name) for name in self._late if name in values}
        instance = self._cls(**values)
        for name, item in late.items():
            object.__setattr__(instance, name, item)  # the only way for a frozen dataclass
        return instance


class ModelInstance:
    """A pydantic model, with the shapes of its open fields, and of extra fields (None if they are not allowed)."""

    def __init__(self, cls: type[BaseModel], open_fields: dict[str, Shape], extra: Shape | None) -> None:
        self._cls = cls
        self._open = open_fields
        self._extra = extra
        self.closed = not open_fields and extra is None

    def exact(self, value: Any) -> bool:
        return all(shape.exact(getattr(value, name, None)) for name, shape in self._shapes(value).items())

    def dump(self, value: Any, *, binary: bool) -> tuple[Any, dict[str, Any]]:
        shapes = self._shapes(value)
        data, tables = _dump_fields(shapes, value, binary=binary)
        return dump_model(value, leaving_out=set(shapes)) | data, tables

    def load(self, data: Any, tables: dict[str, Any]) -> Any:
        if not tables:
            return build_model(self._cls, data)
        _check_fields(self._cls, data)
        shapes: dict[str, Shape] = {}
        for name in tables:
            shape = self._open.get(name) or (None if name in self._cls.model_fields else self._extra)
            if shape is None or name not in data:
                raise UnfitError(f"{describe(self._cls)} has no open field {name!r}")
            shapes[name] = shape
        return build_model(self._cls, data | load_parts(shapes, data, tables))

    def _shapes(self, value: Any) -> dict[str, Shape]:
        """The shapes of the open fields and of this instance's extra ones."""
        if self._extra is None:
            return self._open
        return self._open | dict.fromkeys(value.__pydantic_extra__ or (), self._extra)


class RootInstance:
    """A pydantic ``RootModel``. Its data is that of its only value, whose type table is under ``root``."""

    def __init__(self, cls: type[RootModel[Any]], root: Shape) -> None:
        self._cls = cls
        self._root = root
        self.closed = root.closed

    def exact(self, value: Any) -> bool:
        return self.closed or self._root.exact(value.root)

    def dump(self, value: Any, *, binary: bool) -> tuple[Any, dict[str, Any]]:
        if self.closed:
            return dump_model(value, leaving_out=None), {}
        data, table = self._root.dump(value.root, binary=binary)
        return data, {} if table is None else {"root": table}

    def load(self, data: Any, tables: dict[str, Any]) -> Any:
        table = tables.get("root")
        return build_model(self._cls, data if table is None else self._root.load(data, table))


Instance: TypeAlias = DataclassInstance | ModelInstance | RootInstance


def dump_model(value: BaseModel, *, leaving_out: set[str] | None) -> Any:
    """A model as pydantic dumps it: by field name and without computed fields, so that it can be validated again."""
    return value.model_dump(mode="json", round_trip=True, by_alias=False, exclude=leaving_out, warnings=False)


def build_model(cls: type[BaseModel], data: Any) -> BaseModel:
    """A validated model. Never strict: JSON has a string where a strict field requires a datetime."""
    return cls.model_validate(data, strict=False, by_alias=True, by_name=True)


def _dump_fields(shapes: dict[str, Shape], value: Any, *, binary: bool) -> tuple[dict[str, Any], dict[str, Any]]:
    """The fields that ``value`` has; one outside of ``__init__`` may be missing."""
    present = [(name, shape, getattr(value, name)) for name, shape in shapes.items() if hasattr(value, name)]
    return dump_parts(present, binary=binary)


def _check_fields(cls: type[Any], data: Any) -> None:
    if type(data) is not dict:
        raise UnfitError(f"expected the fields of {describe(cls)}, got {kind_of(data)}")
