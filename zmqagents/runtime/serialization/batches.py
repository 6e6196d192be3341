"""Converts lists of dataclasses to and from the plain data of MessagePack and CBOR, one field of all items at a time.

Shapes make several calls for each dataclass. Here, all values at one path of the annotations form a *batch*, which
compiled loops check and convert. Most batches, such as the names of all items, are their own plain data.

The result is always that of the shapes. Only lists, optional values and plain dataclasses are converted here, and any
other value is left to its shape. If anything is irregular, such as a subclass, a missing field or a wrong type, this
module raises, and the caller gives the whole message to the shapes, which also name the field in an error.

*Rejected:* ``msgspec.convert``, which accepts a set for a list, and rounds a large integer in a ``float`` field.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable
from itertools import chain, islice, repeat
from operator import attrgetter, is_, itemgetter
from typing import Any, Protocol, get_args, get_origin

from pydantic import BaseModel

from zmqagents.runtime.serialization.annotations import (
    dataclass_annotations,
    is_class,
    is_union,
    mentions,
    union_members,
)
from zmqagents.runtime.serialization.iterators import has_iterables
from zmqagents.runtime.serialization.tagged.compiler import shape_of
from zmqagents.runtime.serialization.tagged.instances import changes_fields
from zmqagents.runtime.serialization.validators import needs_review

type Batch = list[Any]


class IrregularError(Exception):
    """A value needs the shapes."""


class Converter(Protocol):
    """Converts the batches of one annotation. If no value changes, it may return the batch itself."""

    has_rows: bool
    """Whether it converts dataclasses that a list holds. Otherwise the shapes are as fast."""

    def dump(self, values: Batch) -> Batch:
        """Return the plain data of each value."""

    def load(self, data: Batch) -> Batch:
        """Return the value of each piece of plain data."""


def converter_of(cls: type[Any]) -> Converter | None:
    """Return the converter for a message class; None if the shapes alone should handle it."""
    # A conversion that is abandoned must have run none of the application's code, and used up no iterator.
    if needs_review(cls) or has_iterables(cls):
        return None
    if mentions(cls, lambda part: issubclass(part, BaseModel)):  # they have unset fields
        return None
    converter = _compile(cls, (), is_in_list=False)
    return converter if converter.has_rows else None


def _compile(annotation: Any, outer: tuple[type, ...], *, is_in_list: bool) -> Converter:
    """Return the converter for an annotation that is inside the dataclasses ``outer``."""
    if get_origin(annotation) is list and len(get_args(annotation)) == 1:
        return _Lists(_compile(get_args(annotation)[0], outer, is_in_list=True))
    if is_union(annotation) and len(members := union_members(annotation)) == 1:
        return _Optionals(_compile(members[0], outer, is_in_list=is_in_list))
    # A recursive class is left to its shape: with a cycle, each batch would be larger than the one before.
    if _is_built_from_fields(annotation) and annotation not in outer:
        fields = {
            name: _compile(hint, (*outer, annotation), is_in_list=is_in_list)
            for name, hint in dataclass_annotations(annotation).items()
        }
        return _Dataclasses(annotation, fields, is_in_list=is_in_list)
    return _Others(annotation)


def _is_built_from_fields(cls: Any) -> bool:
    """Return whether it is a dataclass whose constructor takes exactly its fields, and only stores them."""
    if not is_class(cls) or not dataclasses.is_dataclass(cls):
        return False
    if hasattr(cls, "__pydantic_validator__") or changes_fields(cls):
        return False
    names = {field.name for field in dataclasses.fields(cls)}
    return bool(names) and inspect.signature(cls).parameters.keys() == names


def _require_class(cls: type, batch: Batch) -> None:
    if not {cls}.issuperset(map(type, batch)):
        raise IrregularError


class _Dataclasses:
    def __init__(self, cls: type[Any], fields: dict[str, Converter], *, is_in_list: bool) -> None:
        self._cls = cls
        self._fields = fields
        self._blank = dict.fromkeys(fields)
        self._takes_positions = inspect.getfullargspec(cls).args[1:] == list(fields)
        has_descriptors = any(hasattr(type(inspect.getattr_static(cls, name, None)), "__get__") for name in fields)
        has_own_access = any("__getattribute__" in vars(base) for base in cls.__mro__[:-1])
        self._keeps_fields_in_dict = not has_descriptors and not has_own_access  # slots are descriptors too
        self.has_rows = is_in_list or any(field.has_rows for field in fields.values())

    def dump(self, values: Batch) -> Batch:
        _require_class(self._cls, values)
        given = [list(map(attrgetter(name), values)) for name in self._fields]
        columns = [field.dump(column) for field, column in zip(self._fields.values(), given, strict=True)]
        if self._keeps_fields_in_dict and all(map(is_, columns, given)):
            rows = list(map(vars, values))
            if list(chain.from_iterable(rows)) == list(self._fields) * len(rows):  # nothing else, and in this order
                return rows
        return self._rows(columns)

    def load(self, data: Batch) -> Batch:
        _require_class(dict, data)
        columns = [field.load(list(map(itemgetter(name), data))) for name, field in self._fields.items()]
        if self._takes_positions:
            return list(map(self._cls, *columns))
        return [self._cls(**row) for row in self._rows(columns)]

    def _rows(self, columns: list[Batch]) -> list[dict[str, Any]]:
        """Return a dictionary for each instance, given a batch for each field."""
        rows = list(map(dict.copy, repeat(self._blank, len(columns[0]))))
        for name, column in zip(self._fields, columns, strict=True):
            for row, value in zip(rows, column, strict=True):
                row[name] = value
        return rows


class _Lists:
    def __init__(self, items: Converter) -> None:
        self._items = items
        self.has_rows = items.has_rows

    def dump(self, values: Batch) -> Batch:
        return self._converted(values, self._items.dump)

    def load(self, data: Batch) -> Batch:
        return list(map(list.copy, self._converted(data, self._items.load)))  # CBOR can refer to one list twice

    def _converted(self, lists: Batch, convert: Callable[[Batch], Batch]) -> Batch:
        _require_class(list, lists)
        items = list(chain.from_iterable(lists))
        converted = convert(items)
        if converted is items:
            return lists
        return list(map(list, map(islice, repeat(iter(converted)), map(len, lists))))


class _Optionals:
    def __init__(self, inner: Converter) -> None:
        self._inner = inner
        self.has_rows = inner.has_rows

    def dump(self, values: Batch) -> Batch:
        return self._converted(values, self._inner.dump)

    def load(self, data: Batch) -> Batch:
        return self._converted(data, self._inner.load)

    def _converted(self, batch: Batch, convert: Callable[[Batch], Batch]) -> Batch:
        present = [value for value in batch if value is not None]
        converted = convert(present)
        if converted is present:
            return batch
        remaining = iter(converted)
        return [None if value is None else next(remaining) for value in batch]


class _Others:
    """Scalars, and all else that is converted by its shape, value by value."""

    has_rows = False

    def __init__(self, annotation: Any) -> None:
        self._shape = shape_of(annotation, in_model=False)
        self._verbatim = self._shape.verbatim
        if annotation is float or annotation is bytes:  # unlike JSON, these formats have all of their values
            self._verbatim = frozenset({annotation})

    def dump(self, values: Batch) -> Batch:
        if self._verbatim.issuperset(map(type, values)):
            return values
        return [value if type(value) in self._verbatim else self._dump_one(value) for value in values]

    def _dump_one(self, value: Any) -> Any:
        # Under Any, for example, there may be a model, whose iterators can be written only once.
        if not (self._shape.closed or self._shape.exact(value)):
            raise IrregularError
        data, table = self._shape.dump(value, binary=True)
        if table is not None:
            raise IrregularError
        return data

    def load(self, data: Batch) -> Batch:
        if self._verbatim.issuperset(map(type, data)):
            return data
        return list(map(self._shape.load, data, repeat(None)))
