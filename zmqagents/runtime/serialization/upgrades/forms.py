"""Keeps the hashes of our own dataclasses, such as ``TurnResponse``, the same from release to release.

Journals and stored outcomes hold hashes of encoded values, so a new field would make every such value look changed. A
value is therefore hashed in the *form* of release 0.7.0: without the later fields, as long as they have their default.
A journal may also hold earlier forms, which a replay accepts:

- That of 0.6.0, which lacks the fields of 0.7.0 too.
- The sparse form of either release. Up to 0.7.0, a step's result lacked the defaults that msgspec had filled in,
  until it was replayed.

msgspec has no hook for dataclasses, and walking all arguments in Python would be slow. So this works on the encoded
data, in which an instance is a map with the names of its fields.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple, TypeAlias

import msgspec

Members: TypeAlias = dict[str, Any]

_MAX_IN_FIXMAP = 15  # members of a map whose header in MessagePack is one byte
_MAP_16 = b"\xde"


class _OwnClass(NamedTuple):
    defaults: Members
    """The encoded default of each field, or MISSING."""
    always: frozenset[str]
    marker: bytes
    """One of ``always``, to search the encoded data for."""
    released: dict[str, list[str]]
    """The names of its fields, by release."""
    explicit: Callable[[Members], Collection[str]]


_classes: list[_OwnClass] = []
_extended: list[_OwnClass] = []
"""Those of ``_classes`` that have gained fields since release 0.7.0."""


def keep_hashes(
    cls: type[Any],
    last_of_0_6_0: str,
    last_of_0_7_0: str,
    *,
    always: Collection[str] = (),
    explicit: Callable[[Members], Collection[str]] = lambda _: (),
) -> None:
    """Let a dataclass gain fields with defaults, at its end, without a change of its hashes.

    Args:
        cls: The dataclass.
        last_of_0_6_0: Its last field in that release.
        last_of_0_7_0: Likewise.
        always: The fields by which an instance is recognized; by default all.
        explicit: Returns the fields that a sparse instance had even with their default.
    """
    defaults = {field.name: _encoded_default(field) for field in dataclasses.fields(cls)}
    names = list(defaults)
    released = {"0.6.0": names[: names.index(last_of_0_6_0) + 1], "0.7.0": names[: names.index(last_of_0_7_0) + 1]}
    marker = max(always or names, key=len).encode()
    _classes.append(_OwnClass(defaults, frozenset(always or names), marker, released, explicit))
    if names != released["0.7.0"]:
        _extended.append(_classes[-1])


def _encoded_default(field: dataclasses.Field[Any]) -> Any:
    default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
    return default if default is dataclasses.MISSING else msgspec.json.decode(msgspec.json.encode(default))


def current_form(data: bytes, codec: Any) -> bytes:
    """Return the bytes to hash for ``data``. ``codec`` is ``msgspec.json`` or ``msgspec.msgpack``."""
    return _in_form(data, codec, _extended, "0.7.0", is_sparse=False) if _extended else data


def earlier_forms(data: bytes) -> Iterator[bytes]:
    """Yield the other bytes that earlier releases may have hashed for this MessagePack data."""
    for release, is_sparse in (("0.7.0", True), ("0.6.0", False), ("0.6.0", True)):
        form = _in_form(data, msgspec.msgpack, _classes, release, is_sparse=is_sparse)
        if form is data:  # it has none of our classes
            return
        yield form


def _in_form(data: bytes, codec: Any, classes: list[_OwnClass], release: str, *, is_sparse: bool) -> bytes:
    present = [own for own in classes if own.marker in data]
    if not present:
        return data
    has_instance = False

    def reduced(value: Any) -> Any:
        nonlocal has_instance
        if type(value) is not dict:
            return list(map(reduced, value)) if type(value) is list else value
        members = {name: reduced(member) for name, member in value.items()}
        own = next((own for own in present if own.always <= value.keys() <= own.defaults.keys()), None)
        if own is None:
            return members
        has_instance = True
        included = own.explicit(value) if is_sparse else own.released[release]
        members = {name: members[name] for name in value if name in included or value[name] != own.defaults[name]}
        # msgspec chooses a map's header by the number of the class's fields, even if it then skips some.
        if codec is msgspec.msgpack and len(members) <= _MAX_IN_FIXMAP < len(own.released[release]):
            return msgspec.Raw(_MAP_16 + len(members).to_bytes(2, "big") + codec.encode(members)[1:])
        return members

    try:
        whole = codec.decode(data)
        form = reduced(whole)
        if has_instance and type(form) is dict and form.keys() == {"value", "types"}:  # tagged JSON
            _drop_types(form["types"], whole["value"], form["value"])
    except ValueError, RecursionError:  # the payload of another serializer, or a lone surrogate
        return data
    # The application's data keeps its bytes, which another encoder may have written.
    return codec.encode(form) if has_instance else data


def _drop_types(table: Any, whole: Any, form: Any) -> None:
    """Remove the fields that ``form`` omits from a type table. That names each tuple of a dataclass's ``asdict``."""
    children = table[-1] if type(table) is list and table else table  # a list begins with the value's own class
    if type(children) is not dict or type(form) not in (dict, list):
        return
    for key, member in whole.items() if type(form) is dict else enumerate(whole):
        if type(form) is dict and key not in form:
            children.pop(key, None)
        else:
            _drop_types(children.get(str(key)), member, form[key])
