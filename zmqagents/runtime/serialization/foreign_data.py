"""Finds what a class's own reader would get wrong in data from a sender that doesn't have the class.

A reader takes a long number as a float before it makes a ``Decimal`` of it, has its own idea of a string in a ``bytes``
field, and ignores ``address_line1`` if the field is ``address_line_1``. The annotations alone say where that can be.
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from functools import lru_cache
from itertools import count, repeat
from types import NoneType
from typing import Annotated, Any, Literal, NamedTuple, TypeVar, get_args, get_origin

from pydantic import AfterValidator, AliasPath, BaseModel, PlainSerializer, RootModel, WrapSerializer
from typing_extensions import is_typeddict

from zmqagents.runtime.serialization.annotations import (
    alias_value,
    field_annotations,
    is_class,
    is_special,
    is_union,
    mentions,
    union_members,
    unwrap,
)
from zmqagents.runtime.serialization.shape import Path, UnfitError

_NUMBERED = re.compile(r"_\d")
_FINAL = frozenset({int, float, bool, bytes, NoneType})  # such data needs no correction, whatever its annotation


class Correction(NamedTuple):
    """The right value at a path. Without a value, the member at the path gets the name ``name``."""

    path: Path
    value: Any = None
    name: str | None = None


class _Field(NamedTuple):
    name: str
    annotation: Any
    paths: list[Path]
    """Where the reader looks for it, best first."""
    is_required: bool = False
    reads_text: bool = False
    """Whether the application's own code turns a string into its value."""


class Corrector:
    """Corrects the data of one format.

    Args:
        to_bytes: Converts the string in a ``bytes`` field. Raises ValueError.
        in_dataclasses: Whether it also applies to a dataclass outside any model.
    """

    def __init__(self, to_bytes: Callable[[str], bytes], *, in_dataclasses: bool) -> None:
        self._to_bytes = to_bytes
        self._in_dataclasses = in_dataclasses

    def concerns(self, cls: type[Any], *, with_decimals: bool) -> bool:
        """Return whether the class has a field that may need a correction, at any depth."""
        if mentions(cls, _has_numbered_field) or (with_decimals and _declares(cls, Decimal)):
            return True
        if self._in_dataclasses:
            return _declares(cls, bytes)
        return mentions(cls, lambda one: _is_left_to_pydantic(one) and _declares(one, bytes))

    def corrections(self, cls: type[Any], data: Any) -> list[Correction]:
        """Return what to correct, innermost first. Raises UnfitError, which names the field."""
        if _is_settled(cls, data):
            return []
        return list(self._walk(cls, data, (), converts_bytes=None))

    def _walk(self, annotation: Any, data: Any, path: Path, *, converts_bytes: bool | None) -> Iterator[Correction]:
        """Yield the corrections of one value. ``converts_bytes`` is None while only dataclasses enclose it."""
        declared = _resolved(annotation)
        cls = get_origin(declared) or declared
        if is_union(declared):
            yield from self._of_union(union_members(declared), data, path, converts_bytes=converts_bytes)
        elif cls is Decimal:
            if type(data) is Decimal and is_long(data):
                yield Correction(path, data)
        elif cls is bytes:
            if type(data) is str and (self._in_dataclasses if converts_bytes is None else converts_bytes):
                yield Correction(path, self._bytes_at(path, data))
        elif is_class(cls):
            if issubclass(cls, BaseModel):
                converts_bytes = "val_json_bytes" not in cls.model_config
            elif converts_bytes is None and _is_left_to_pydantic(cls):
                converts_bytes = True
            yield from self._of_members(declared, data, path, converts_bytes=converts_bytes)

    def _of_members(self, declared: Any, data: Any, path: Path, *, converts_bytes: bool | None) -> Iterator[Correction]:
        cls = get_origin(declared) or declared
        fields = _fields_of(cls)
        if fields is None:
            for key, annotation, item in _items(cls, get_args(declared), data):
                yield from self._walk(annotation, item, (*path, key), converts_bytes=converts_bytes)
            return
        for field, place, item in _located(_fields_at_risk(cls), fields, data):
            if type(item) not in _FINAL:
                annotation = _substituted(field.annotation, declared)
                converts = False if field.reads_text else converts_bytes
                yield from self._walk(annotation, item, (*path, *place), converts_bytes=converts)
            if place not in field.paths:
                yield Correction((*path, *place), name=field.name)

    def _of_union(self, members: list[Any], data: Any, path: Path, *, converts_bytes: bool | None) -> list[Correction]:
        """Return the corrections that all of the likeliest members agree on. Raises UnfitError if they differ."""
        if len(members) == 1:  # it is optional
            return list(self._walk(members[0], data, path, converts_bytes=converts_bytes))
        ranked = [(_rank(_resolved(member), data), member) for member in members]
        best = max(rank for rank, _ in ranked)
        outcomes = []
        failure = None
        for rank, member in ranked:
            if rank and rank == best:
                try:
                    outcomes.append(list(self._walk(member, data, path, converts_bytes=converts_bytes)))
                except UnfitError as error:  # it may be meant for another member
                    failure = error
        if failure is not None and not outcomes:
            raise failure
        if any(outcome != outcomes[0] for outcome in outcomes):
            raise _unfit(path, "its value depends on the member of the union: give each class a Literal field")
        return outcomes[0] if outcomes else []

    def _bytes_at(self, path: Path, text: str) -> bytes:
        try:
            return self._to_bytes(text)
        except ValueError as error:
            raise _unfit(path, str(error)) from None


def corrected(data: Any, corrections: Iterable[Correction]) -> Any:
    """Apply the corrections to the data, in place where that is possible, and return it."""
    holder = [data]
    for path, value, name in corrections:
        *outer, key = 0, *path
        container: Any = holder
        for step in outer:
            container = container[step]
        if name is None:
            container[key] = value
        else:
            container[name] = container.pop(key)
    return holder[0]


def is_long(number: Decimal) -> bool:
    """Return whether a float would change the number."""
    return number.is_finite() and Decimal(repr(float(number))) != number


def metadata_in(annotation: Any) -> Iterator[Any]:
    """Yield the ``Annotated`` metadata at any depth of an annotation, but not those of its classes' fields."""
    seen = []
    pending = [annotation]
    while pending:
        node = pending.pop()
        if get_origin(node) is Annotated:
            yield from get_args(node)[1:]
        pending += get_args(node)
        value = alias_value(node)
        if value is not None and value not in seen:  # an alias may be recursive
            seen.append(value)
            pending.append(value)


def _unfit(path: Path, text: str) -> UnfitError:
    error = UnfitError(text)
    error.path = [str(step)[:80] for step in path]
    return error


# -- annotations ---------------------------------------------------------------------------------------------------


def _declares(annotation: Any, cls: type) -> bool:
    return mentions(annotation, lambda one: one is cls)


def _resolved(annotation: Any) -> Any:
    """Return the annotation without wrappers and aliases."""
    if isinstance(annotation, type):
        return annotation
    bare, _ = unwrap(annotation)
    value = alias_value(bare)
    return bare if value is None else _resolved(_substituted(value, bare))


def _substituted(annotation: Any, generic: Any) -> Any:
    """Replace type variables with the arguments of a class or an alias such as ``Box[Decimal]``."""
    variables = getattr(get_origin(generic), "__parameters__", ())
    arguments = dict(zip(variables, get_args(generic), strict=False))
    if isinstance(annotation, TypeVar):
        return arguments.get(annotation, annotation)
    if not arguments or is_class(annotation) or not getattr(annotation, "__parameters__", ()):
        return annotation
    return annotation[tuple(arguments.get(one, one) for one in annotation.__parameters__)]


def _is_named_tuple(cls: type[Any]) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_fields")


def _is_left_to_pydantic(cls: type[Any]) -> bool:
    return issubclass(cls, BaseModel) or is_typeddict(cls) or _is_named_tuple(cls)


def _has_numbered_field(cls: type[Any]) -> bool:
    return any(map(_is_numbered, _fields_of(cls) or ()))


def _is_numbered(field: _Field) -> bool:
    """Return whether C# spells the field differently. An alias has settled that."""
    return field.paths == [(field.name,)] and _NUMBERED.search(field.name) is not None


def _fields_of(cls: Any) -> list[_Field] | None:
    """Return a class's fields; None if it is a container or a scalar."""
    has_fields = cls is not BaseModel and (dataclasses.is_dataclass(cls) or _is_left_to_pydantic(cls))
    return _declared_fields(cls) if has_fields else None


@lru_cache(maxsize=4096)
def _declared_fields(cls: Any) -> list[_Field]:
    if issubclass(cls, BaseModel):
        if not cls.__pydantic_fields_complete__:  # what it refers to was defined after it
            cls.model_rebuild(raise_errors=False)
        return [_model_field(cls, name) for name in cls.model_fields]
    if dataclasses.is_dataclass(cls):
        missing = dataclasses.MISSING
        fields = dataclasses.fields(cls)
        required = {one.name: one.init and one.default is one.default_factory is missing for one in fields}
    elif is_typeddict(cls):
        required = {name: name in cls.__required_keys__ for name in field_annotations(cls)}
    else:
        required = {name: name not in cls._field_defaults for name in cls._fields}
    hints = field_annotations(cls)
    found = []
    for index, (name, is_required) in enumerate(required.items()):
        hint = hints.get(name, Any)
        paths: list[Path] = [(name,), (index,)] if _is_named_tuple(cls) else [(name,)]
        found.append(_Field(name, hint, paths, is_required, _read_text(metadata_in(hint))))
    return found


@lru_cache(maxsize=4096)
def _fields_at_risk(cls: Any) -> list[_Field]:
    """Return the fields that may need a correction. In a generic class, that depends on its arguments."""

    def is_at_risk(one: type[Any]) -> bool:
        return one in (bytes, Decimal, TypeVar) or _has_numbered_field(one)

    return [field for field in _declared_fields(cls) if _is_numbered(field) or mentions(field.annotation, is_at_risk)]


def _model_field(cls: type[BaseModel], name: str) -> _Field:
    info = cls.model_fields[name]
    aliases = getattr(info.validation_alias, "choices", [info.validation_alias])
    paths = [tuple(one.path) if isinstance(one, AliasPath) else (one,) for one in aliases if one not in (None, name)]
    paths.append(() if issubclass(cls, RootModel) else (name,))
    # A validator of all fields, as one that strips strings, is no reader of this one.
    validators = cls.__pydantic_decorators__.field_validators.values()
    has_parser = any(one.info.mode != "after" and name in one.info.fields for one in validators)
    reads_text = has_parser or _read_text([*info.metadata, *metadata_in(info.annotation)])
    return _Field(name, info.annotation, paths, info.is_required(), reads_text)


def _read_text(metadata: Iterable[Any]) -> bool:
    """Return whether any of this metadata gets a field's raw value, as that of ``Base64Bytes`` does."""
    return any(
        is_special(one) and not is_class(one) and not isinstance(one, (AfterValidator, PlainSerializer, WrapSerializer))
        for one in metadata
    )


# -- data ----------------------------------------------------------------------------------------------------------


def _located(wanted: list[_Field], fields: list[_Field], data: Any) -> Iterator[tuple[_Field, Path, Any]]:
    """Yield those ``wanted`` among a class's fields that the data has, each with its path and its value."""
    for field in wanted:
        paths = field.paths
        if type(data) is dict and field.name not in data and _is_numbered(field):
            taken = {path[0] for other in fields for path in other.paths}
            paths = [(key,) for key in data if key not in taken and _letters(str(key)) == _letters(field.name)]
        for path in paths:
            item = data
            try:
                for step in path:
                    item = item[step] if type(item) in {dict, list} else {}[step]
            except LookupError, TypeError:
                continue
            yield field, path, item
            break


def _is_settled(cls: Any, data: Any) -> bool:
    """Return whether a glance shows that nothing needs a correction, as for Python's own flat messages."""
    if type(data) is not dict:
        return False
    for field in _fields_at_risk(cls):
        if len(field.paths) > 1 or type(data.get(field.name, "")) not in _FINAL:
            return False
    return not issubclass(cls, RootModel)


def _letters(name: str) -> str:
    return name.replace("_", "").lower()


def _items(cls: type[Any], arguments: tuple[Any, ...], data: Any) -> Iterable[tuple[Any, Any, Any]]:
    """Return the key, the annotation and the value of a container's items, unless their type is of no concern."""
    if not arguments or arguments in ((float,), (int,), (str,)):  # such as an embedding
        return ()
    if issubclass(cls, Mapping):
        return zip(data, repeat(arguments[-1]), data.values()) if type(data) is dict else ()
    if type(data) is not list or not issubclass(cls, Iterable):
        return ()
    is_fixed = cls is tuple and arguments[-1] is not Ellipsis
    return zip(count(), arguments if is_fixed else repeat(arguments[0]), data, strict=False)


def _rank(declared: Any, data: Any) -> int:
    """Return how well a union's member suits the data, in the order of pydantic's choice; 0 if it doesn't."""
    cls = get_origin(declared) or declared
    if cls in (Any, object) or (cls is float and type(data) is Decimal):
        return 1 + (type(data) not in {dict, list})
    if cls is Literal:
        return 2 * (data in get_args(declared))
    if not is_class(cls):
        return 0
    fields = _fields_of(cls)
    if fields is not None:
        found = {field.name: item for field, _, item in _located(fields, fields, data)}
        is_fit = all(_admits(field, found) for field in fields) and (found or type(data) is dict)
        return 1 + len(found) if is_fit else 0
    if issubclass(cls, Iterable) and not issubclass(cls, (str, bytes)):
        return int(type(data) is (dict if issubclass(cls, Mapping) else list))
    if type(data) is str and cls not in (int, float, bool):
        return 1 if cls is bytes else 2  # such as a URL or an enum, whose text must not be decoded
    return int(cls is Decimal)


def _admits(field: _Field, found: dict[str, Any]) -> bool:
    if field.name not in found:
        return not field.is_required
    declared = _resolved(field.annotation)
    if get_origin(declared) is not Literal:
        return True
    return any(found[field.name] == getattr(one, "value", one) for one in get_args(declared))  # also an enum's members
