"""Hashes plain objects by their public attributes, which tell the items of a loop apart.

A *plain object* is an instance of one of the application's classes that the digest of a step's arguments doesn't cover.
Only its ``__dict__`` and slots are read, so that none of its code runs, and only plain data in them counts.

Empty values, such as None and 0, don't count either. So a class can gain such an attribute, and a client can connect
on first use.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from enum import Enum
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any

import msgspec

from zmqagents.runtime.durable.replay.digester import (
    IDS,
    PLAIN,
    SCALARS,
    Digester,
    digest_of_encoded,
    is_run_context,
)
from zmqagents.runtime.durable.replay.layouts import ByClass, Kind, layouts
from zmqagents.runtime.durable.replay.sparse import SparseForm

MAX_ITEMS = 256  # of the containers in one attribute; a larger one is hashed by its length
MAX_TEXT = 4096  # characters or bytes; a longer text is hashed by its length, beginning and end

_INFRASTRUCTURE = frozenset(
    [
        *("zmqagents", "autogen_core", "autogen_agentchat", "autogen_ext"),
        *("agents", "agent_framework", "langgraph", "pydantic_ai"),
        *("openai", "anthropic", "httpx", "httpx2", "aiohttp", "requests"),
    ]
)
"""The packages whose objects are agents, runtimes and clients, and not a loop's items."""
_DATA_IN_STDLIB = frozenset(["SimpleNamespace", "Namespace"])


def _is_plain_class(cls: Any) -> bool:
    if issubclass(cls, type) or is_run_context(cls):
        return False
    if issubclass(cls, (Enum, PurePath)):  # as in ``step("delete", path.unlink)``
        return True
    packages = [str(base.__module__).partition(".")[0] for base in cls.__mro__]
    if packages[0] in sys.stdlib_module_names:
        return cls.__name__ in _DATA_IN_STDLIB or cls.__module__ == "unittest.mock"
    # An application's own package may be called ``agents``, like that of the OpenAI Agents SDK.
    frameworks = _INFRASTRUCTURE if "agents.run_context" in sys.modules else _INFRASTRUCTURE - {"agents"}
    return frameworks.isdisjoint(packages)


is_plain_class = ByClass(_is_plain_class)
"""Whether the instances of each class are plain objects."""


def digest_of_attributes(objects: list[Any], *, is_ordered: bool) -> bytes:
    """Hash the public plain attributes of each object. ``is_ordered`` is false if a set has held some of them."""
    digests = [*map(_digest_of_object, objects)]
    if not is_ordered:
        digests.sort()
    return b"".join(digests)


def _digest_of_object(instance: Any) -> bytes:
    attributes = _attributes_of(instance)
    layout = layouts[type(instance)]
    if layout is not None:
        form = SparseForm(Digester(None, covers_closures=False))
        for name, default in zip(layout.fields, layout.defaults, strict=True):
            with suppress(Exception):  # a field that isn't set, or an application's ``==``
                if form.is_default(attributes[name], default):
                    del attributes[name]
    data = {}
    for name in attributes:
        value = attributes[name]
        cls = type(value)
        if cls in PLAIN and not (cls in (str, bytes) and value[MAX_TEXT : MAX_TEXT + 1]):
            data[name] = value
        elif _is_data[cls]:
            data[name] = _digest_of_data(value)
    data = {name: data[name] for name in data if data[name]}
    try:
        return digest_of_encoded(msgspec.msgpack.encode(data, order="deterministic"))
    except OverflowError, UnicodeEncodeError:  # a huge integer, or a lone surrogate
        return Digester(None, covers_closures=False).digest(data)


def _digest_of_data(value: Any) -> bytes:
    """Hash the plain data in an attribute, or return ``b""`` if it has none."""
    with suppress(Exception):  # a field that isn't set, a huge integer, or a container that a thread is changing
        plain = _Trimmer().trim(value)
        if plain is not None:
            return SparseForm(Digester(None, covers_closures=False)).digest(plain)
    return b""


def _attributes_of(instance: Any) -> dict[str, Any]:
    """Return what an instance holds under public names."""
    cls = type(instance)
    if _is_data[cls]:
        if isinstance(instance, (Enum, PurePath)):
            return {"": instance}
        if isinstance(instance, tuple):
            return dict(zip(getattr(cls, "_fields", ()), instance, strict=False))
    slots, cached = _descriptors[cls]
    held = {**object.__getattribute__(instance, "__dict__")} if cls.__dictoffset__ else {}
    attributes = {name: held[name] for name in held if type(name) is str and name[:1] != "_" and name not in cached}
    for name in slots:
        with suppress(AttributeError):  # not assigned
            attributes[name] = slots[name].__get__(instance)
    return attributes


_is_data = ByClass(lambda cls: issubclass(cls, (*SCALARS, *IDS)) or layouts[cls] is not None)


def _descriptors_of(cls: type) -> tuple[dict[str, MemberDescriptorType], frozenset[str]]:
    """Return the public slots of a class, and its cached properties, which only a step that runs would fill."""
    members = {name: member for base in reversed(cls.__mro__) for name, member in vars(base).items()}
    slots = {name: one for name, one in members.items() if type(one) is MemberDescriptorType and name[0] != "_"}
    return slots, frozenset(name for name, member in members.items() if type(member).__name__ == "cached_property")


_descriptors = ByClass(_descriptors_of)


class _Trimmer:
    """Copies the plain data in one attribute, up to ``MAX_ITEMS``."""

    def __init__(self) -> None:
        self._items_left = MAX_ITEMS

    def trim(self, value: Any) -> Any:
        """Return the plain data in a value, or None if it has none."""
        try:
            return self._copy(value)
        except OverflowError:  # which items fit would depend on the order of a set
            return len(value) if isinstance(value, (list, tuple, set, frozenset, dict)) else None

    def _copy(self, value: Any) -> Any:
        cls = type(value)
        if cls in (str, bytes) and len(value) > MAX_TEXT:
            return len(value), value[: MAX_TEXT // 2], value[-MAX_TEXT // 2 :]
        if issubclass(cls, (*SCALARS, *IDS)):
            return value
        layout = layouts[cls]
        if layout is None or cls.__module__ == "unittest.mock":  # the latter is a record of calls
            return None
        self._items_left -= len(layout.fields) if layout.name else len(value)
        if self._items_left < 0:
            raise OverflowError
        if layout.kind is Kind.DICT:
            pairs = ((self._copy(key), self._copy(item)) for key, item in value.items())
            return frozenset(pair for pair in pairs if pair[1] is not None) or None
        if layout.kind is Kind.SET:
            return frozenset(map(self._copy, value)) - {None} or None
        members = tuple(map(self._copy, layout.members(value)))
        if layout.kind is Kind.SEQUENCE:
            return members if any(member is not None for member in members) else None
        named = zip(layout.fields, members, layout.defaults, strict=False)
        return frozenset((name, one) for name, one, default in named if one is not None and one != default) or None
