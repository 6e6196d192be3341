"""Knows where the instances of a class hold their members, and what the defaults of its fields are."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable
from enum import Enum, auto
from functools import lru_cache, partial
from operator import attrgetter
from typing import Any, NamedTuple, get_origin

import msgspec
from pydantic import BaseModel
from pydantic.fields import FieldInfo

_MAX_CACHED_CLASSES = 4096  # a program may create classes without end, as each ``Mock()`` does


class ByClass[T](dict[type, T]):
    """Caches a function of a class. Unlike with ``lru_cache``, a hit costs no call."""

    def __init__(self, compute: Callable[[Any], T]) -> None:
        super().__init__()
        self._compute = compute

    def __missing__(self, cls: type) -> T:
        if len(self) >= _MAX_CACHED_CLASSES:
            self.clear()
        result = self[cls] = self._compute(cls)
        return result


class Kind(Enum):
    """How a digest encodes an instance."""

    SEQUENCE = auto()
    SET = auto()
    DICT = auto()
    BY_NAME = auto()
    """A dataclass, or a struct as a map."""
    BY_POSITION = auto()
    """A named tuple, or a struct as an array."""
    MODEL = auto()
    """A Pydantic model: its fields by position, and then its extra fields."""


class Default(Enum):
    """What stands for a default that is no constant."""

    REQUIRED = auto()
    COMPUTED = auto()
    """A function makes it. That is never called, since it may have an effect, or differ each time as ``uuid4`` does."""


class BareInstance(NamedTuple):
    """The default of a field whose factory is a class with fields: an instance in which each has its own default."""

    cls: type


class Layout(NamedTuple):
    """The members of a container, or the fields of a class."""

    kind: Kind
    members: Callable[[Any], Iterable[Any]]
    """Returns an instance's items or field values. One more value may follow the fields, such as a model's extras."""
    name: str = ""
    fields: tuple[str, ...] = ()
    defaults: tuple[Any, ...] = ()
    """One for each field: a constant, a ``Default`` or a ``BareInstance``."""
    optional: Collection[str] = ()
    """The fields that have a default."""


def _layout_of(cls: Any) -> Layout | None:
    if issubclass(cls, tuple) and hasattr(cls, "_field_defaults"):
        defaults = {name: cls._field_defaults.get(name, Default.REQUIRED) for name in cls._fields}
        return _with_fields(cls, Kind.BY_POSITION, defaults, tuple)
    if issubclass(cls, (list, tuple)):
        return Layout(Kind.SEQUENCE, tuple)
    if issubclass(cls, (set, frozenset)):
        return Layout(Kind.SET, tuple)
    if issubclass(cls, (dict, frozendict)):
        return Layout(Kind.DICT, dict.values if issubclass(cls, dict) else frozendict.values)
    if issubclass(cls, BaseModel):
        defaults = {
            name: Default.REQUIRED if field.is_required() else _default_of(field.default, field.default_factory)
            for name, field in cls.model_fields.items()
        }
        return _with_fields(cls, Kind.MODEL, defaults, partial(_members_of_model, tuple(defaults)))
    if issubclass(cls, msgspec.Struct):
        kind = Kind.BY_POSITION if cls.__struct_config__.array_like else Kind.BY_NAME
        return _with_fields(cls, kind, _defaults_of_struct(cls), msgspec.structs.astuple)
    if hasattr(cls, "__dataclass_fields__") and not issubclass(cls, Enum):
        defaults = {field.name: _default_in_dataclass(field) for field in dataclasses.fields(cls)}
        # With a single name, ``attrgetter`` would return no tuple.
        return _with_fields(cls, Kind.BY_NAME, defaults, attrgetter(*defaults or ["__class__"], "__class__"))
    return None


layouts = ByClass(_layout_of)
"""The layout of each class; None if its instances are scalars or other objects."""


def _with_fields(cls: type, kind: Kind, defaults: dict[str, Any], members: Callable[[Any], Iterable[Any]]) -> Layout:
    # ``keep_hashes`` looks after our own classes, whose hashes the previous release must still recognize.
    if cls.__module__.startswith("zmqagents."):
        defaults = dict.fromkeys(defaults, Default.REQUIRED)
    optional = frozenset(name for name, default in defaults.items() if default is not Default.REQUIRED)
    name = cls.__name__.partition("[")[0]  # a replay may have ``Model`` in place of ``Model[T]``
    return Layout(kind, members, name, tuple(defaults), tuple(defaults.values()), optional)


def _members_of_model(fields: tuple[str, ...], model: BaseModel) -> list[Any]:
    # Leave out cached properties, which the same model lacks when it comes from a replayed step.
    return [*map(model.__dict__.get, fields), model.__pydantic_extra__]


def _defaults_of_struct(cls: Any) -> dict[str, Any]:
    # ``msgspec.structs.fields`` would evaluate the annotations, which fails for a local name.
    defaults = dict.fromkeys(cls.__struct_fields__, Default.REQUIRED)
    for name, default in zip(reversed(cls.__struct_fields__), reversed(cls.__struct_defaults__), strict=False):
        if default is not msgspec.NODEFAULT:
            is_factory = type(default).__module__ == "msgspec._core" and hasattr(default, "factory")
            defaults[name] = _default_of(default, default.factory if is_factory else None)
    return defaults


def _default_in_dataclass(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return _default_of(None, field.default_factory)
    if isinstance(field.default, FieldInfo):  # in a Pydantic dataclass
        info = field.default
        return Default.REQUIRED if info.is_required() else _default_of(info.default, info.default_factory)
    return Default.REQUIRED if field.default is dataclasses.MISSING else field.default


def _default_of(constant: Any, factory: Any) -> Any:
    if factory is None:
        return constant
    cls = get_origin(factory) or factory  # as for ``list[str]``
    if not isinstance(cls, type):
        return Default.COMPUTED
    if cls.__module__ in ("builtins", "collections"):
        return cls()
    has_fields = issubclass(cls, (BaseModel, msgspec.Struct)) or dataclasses.is_dataclass(cls)
    return BareInstance(cls) if has_fields else Default.COMPUTED


def stand_in(instance: Any, members: dict[str, Any], extra: Any) -> Any:
    """Return a value that is encoded as ``instance`` would be if its class had only these fields."""
    if isinstance(instance, BaseModel):
        return [*members.values(), extra]
    if isinstance(instance, tuple):
        return tuple(members.values())
    cls: Any = type(instance)
    return _class_with(cls, tuple(members))(*members.values())


@lru_cache(maxsize=_MAX_CACHED_CLASSES)
def _class_with(cls: Any, fields: tuple[str, ...]) -> Any:
    """Return a struct class with some of the fields of a dataclass or a struct. A dictionary would be sorted."""
    has_order = any("__lt__" in vars(base) for base in cls.__mro__[:-1])
    options: dict[str, Any] = {"frozen": True, "order": has_order}  # for members of sets
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        options |= {"order": config.order, "array_like": config.array_like}
        options |= {"tag": config.tag, "tag_field": config.tag_field}
        options["rename"] = dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    return msgspec.defstruct(cls.__name__, fields, **options)
