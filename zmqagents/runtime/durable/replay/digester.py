"""Hashes the plain data in a value, however large.

Any other value, such as a client, is *opaque*: it is not hashed here; see ``attributes.py``. Journals hold these
hashes, so they must not change.
"""

from __future__ import annotations

import asyncio
import dataclasses
import datetime as dt
import hashlib
import inspect
import math
from collections import deque
from collections.abc import Callable, Mapping
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from pathlib import PurePath
from types import FunctionType, MethodType, NoneType
from typing import Any
from uuid import UUID

import msgspec
from autogen_core import AgentId, TopicId

from zmqagents.runtime.durable.introspection import closure_of, job_variables
from zmqagents.runtime.durable.replay.layouts import Kind, layouts
from zmqagents.runtime.serialization.iterators import is_lazy, make_rereadable
from zmqagents.runtime.serialization.shape import is_ndarray, python_scalar
from zmqagents.runtime.serialization.upgrades.forms import current_form

NOTHING = b"\0"  # the digest of no arguments; an empty one is unknown
PLAIN = frozenset([str, bytes, int, float, bool, NoneType])
SCALARS = (str, bytes, int, float, NoneType, Enum, UUID, Decimal, dt.date, dt.time, dt.timedelta, PurePath)
IDS = (AgentId, TopicId)
_TEXTUAL = (*SCALARS, *IDS, complex, Fraction, range)
_MAX_LISTED_ITEMS = 100_000  # a larger array is hashed as bytes: as a list, a picture takes a second and 200 MiB
_FLOAT_TAG = b"\xcb"  # of MessagePack
_encode = msgspec.msgpack.encode
_run_contexts: list[type] = []


class ArgumentLabels:
    """Stands for an argument that a replay can't compare. Its texts only tell concurrent steps apart.

    It is no dataclass, which msgspec would hash as plain data.
    """

    def __init__(self, texts: list[str]) -> None:
        self.texts = texts


def add_run_contexts(*classes: type) -> None:
    """Exclude frameworks' context classes from digests, since they hold ids that differ in every attempt."""
    _run_contexts.extend(classes)


def is_run_context(cls: type) -> bool:
    """Return whether it is a class from ``add_run_contexts``."""
    return issubclass(cls, tuple(_run_contexts))


def digest_of(data: bytes) -> bytes:
    """Return an 8-byte hash of ``data``."""
    # Eight bytes suffice to distinguish the steps that share a name.
    return hashlib.blake2b(data, digest_size=8).digest()


def digest_of_encoded(data: bytes) -> bytes:
    """Return a hash of MessagePack data. A whole float such as 1.0 gets the same hash as the integer 1."""
    # A step result's field ``price: float = 1`` holds 1 at first, but 1.0 in a replay.
    return digest_of(_encode(_with_integers(msgspec.msgpack.decode(data))) if _FLOAT_TAG in data else data)


def _with_integers(value: Any) -> Any:
    if type(value) is float:
        return int(value) if value.is_integer() and abs(value) <= 1 << 53 else value
    if type(value) is dict:
        return {key: _with_integers(member) for key, member in value.items()}
    return list(map(_with_integers, value)) if type(value) is list else value


def plain_digest(call: partial[Any], digest: Callable[[bytes], bytes] = digest_of_encoded) -> bytes:
    """Hash positional scalar arguments, five times as fast as ``Digester``. Return ``b""`` for any other call."""
    if call.args and not call.keywords and PLAIN.issuperset(map(type, call.args)):
        try:
            return digest(_encode(call.args))
        except OverflowError, UnicodeEncodeError:  # a huge integer, or a lone surrogate
            pass
    return b""


def standard_scalar(value: Any) -> Any:
    """Return the standard value that a replay has for a library's scalar, such as numpy's. Others stay as they are."""
    if type(value) in PLAIN or isinstance(value, Enum):
        return value
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, (int, float)):
        return float(value) if isinstance(value, float) else int(value)
    return python_scalar(value)


class Digester:
    """Hashes the plain data in a value, and collects all other objects in ``opaque``.

    ``covers_closures`` includes the closures of functions defined outside the job, and the ``self`` of bound methods.
    """

    def __init__(self, owner: asyncio.Task[Any] | None, *, covers_closures: bool) -> None:
        self.owner = owner
        self.covers_closures = covers_closures
        self.has_foreign_closure = False
        self.has_large_array = False
        self.has_library_scalar = False
        """Whether the value may hold something that ``standard_scalar`` changes."""
        self.opaque: list[Any] = []
        self.objects: list[Any] = []
        """The opaque objects among the arguments themselves. A bound method is represented by its object."""
        self.has_unordered_objects = False
        self.expanded: dict[int, tuple[Any, Any]] = {}
        """Each object that msgspec can't encode, except for models, and its ``members_of``; by id."""
        self.encoded = b""
        """The latest value as MessagePack; empty if it can't be encoded."""
        self.digest_without_iterators = b""
        """The hash of a value with pydantic's iterators before they became lists; empty if it had none."""

    def digest(self, value: Any, prepare: Callable[[Any], Any] | None = None) -> bytes:
        """Hash a value. ``prepare`` is applied to it first, and to the members of each model and closure in it."""
        count, objects = len(self.opaque), self.objects[:]
        hook = self._expand if prepare is None else lambda inner: prepare(self._expand(inner))
        try:
            self.encoded = _encode(value if prepare is None else prepare(value), enc_hook=hook, order="deterministic")
            digest = digest_of_encoded(current_form(self.encoded, msgspec.msgpack))
        except Exception:  # noqa: BLE001 - keys that can't be sorted, a huge integer, a cycle, a property that raises
            del self.opaque[count:]
            self.objects = objects
            self.encoded = b""
            return self._walk(value, set())
        # A step that sends the value turns these into lists, and a replay skips that.
        if self.opaque and prepare is None and any(map(is_lazy, self.opaque[count:])):
            del self.opaque[count:]
            self.objects = objects
            self.digest_without_iterators = digest
            return self.digest(value, make_rereadable)
        return digest

    def fresh(self) -> Digester:
        """Return a digester with the same settings."""
        return Digester(self.owner, covers_closures=self.covers_closures)

    def _expand(self, value: Any) -> Any:
        layout = layouts[type(value)]
        if layout is not None and layout.kind is Kind.MODEL:
            return layout.members(value)
        members = self.members_of(value)
        self.expanded[id(value)] = value, members
        return members

    def without_contexts(self, call: partial[Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return a call's arguments and keywords, each as ``unless_context`` does."""
        if not _run_contexts:
            return [*call.args], call.keywords
        keywords = {name: self.unless_context(argument) for name, argument in call.keywords.items()}
        return list(map(self.unless_context, call.args)), keywords

    def unless_context(self, value: Any) -> Any:
        """Return ``value``, or None for a framework's context object, which is added to ``opaque``."""
        if _run_contexts and isinstance(value, tuple(_run_contexts)):
            self.opaque.append(value)
            return None
        return value

    def _walk(self, value: Any, enclosing: set[int]) -> bytes:
        """Hash a value that msgspec can't encode, recursively. ``enclosing`` holds ids, to detect cycles."""
        if isinstance(value, _TEXTUAL):
            text = hex(value) if type(value) is int else repr(value)  # ``repr`` refuses very long integers
            return digest_of(text.encode(errors="surrogatepass"))
        # The value contains itself.
        if id(value) in enclosing:
            return NOTHING
        enclosing.add(id(value))
        try:
            count = len(self.objects)
            digests = [self._walk(member, enclosing) for member in _items_of(value) or [self._expand(value)]]
            if isinstance(value, (dict, set, frozenset)):
                self.has_unordered_objects |= len(self.objects) > count + 1
                digests.sort()
            return digest_of(b"".join(digests))
        except Exception:  # noqa: BLE001 - an application's object may raise anything, or be nested too deeply
            self.opaque.append(value)
            return NOTHING
        finally:
            enclosing.remove(id(value))

    def members_of(self, value: Any) -> Any:
        """Convert a value to plain data for msgspec, or add it to ``opaque`` and return None."""
        if isinstance(value, _TEXTUAL):
            self.has_library_scalar |= issubclass(type(value), (str, int, float))
            return str(value)
        layout = layouts[type(value)]
        if layout is not None and layout.kind is Kind.MODEL:
            return layout.members(value)
        if isinstance(value, (Mapping, deque)):
            return dict(value) if isinstance(value, Mapping) else list(value)
        if isinstance(value, partial):
            return value.func, value.args, value.keywords
        if isinstance(value, FunctionType):
            return self._captured_by(value)
        if inspect.ismethod(value) and self.covers_closures:
            self.has_foreign_closure = True
            return [value.__self__]
        if isinstance(value, ArgumentLabels) and self.covers_closures:
            self.has_foreign_closure = True
            return [value.texts]
        if hasattr(type(value), "SerializeToString"):  # Protobuf
            return value.SerializeToString(deterministic=True)
        if hasattr(type(value), "tolist"):
            self.has_library_scalar |= not is_ndarray(type(value))
            return self._members_of_array(value)
        self.opaque.append(value)
        self.objects += [value.__self__ if type(value) is MethodType else value]
        return None

    def _members_of_array(self, array: Any) -> Any:
        # Even an empty array becomes a list for each of its rows.
        is_large = is_ndarray(type(array)) and math.prod(filter(None, array.shape)) > _MAX_LISTED_ITEMS
        if not is_large or array.dtype.char in "OVTgG":  # their bytes are addresses or padding
            return array.tolist()
        self.has_large_array = True
        return array.dtype.str, array.shape, digest_of(array.tobytes())

    def _captured_by(self, function: FunctionType) -> list[Any]:
        self.opaque.append(function.__code__)
        if not function.__closure__ and not function.__defaults__:
            return []
        # Only the job's own variables count as arguments. Others, such as a cache, may differ in every attempt.
        if (own := job_variables(function, self.owner)) is not None:
            captured = [self.unless_context(value) for name, value in closure_of(function) if name in own]
            return [*(function.__defaults__ or ()), *captured]
        if not self.covers_closures:
            return []
        self.has_foreign_closure = True
        return [function.__defaults__, *(value for _, value in closure_of(function))]


def _items_of(value: Any) -> list[Any] | None:
    """Return the members of a container, struct or dataclass, or None for any other value.

    A leading number keeps the list from being empty.
    """
    if isinstance(value, (dict, list, tuple, set, frozenset, bytearray)):
        return [len(value), *(value.items() if isinstance(value, dict) else value)]
    if isinstance(value, msgspec.Struct):
        return [0, *msgspec.structs.astuple(value)]
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return [0, *(getattr(value, member.name) for member in dataclasses.fields(value))]
    return None
