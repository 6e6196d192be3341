"""What a replay needs for journals of earlier releases that can't be upgraded as they are read.

A journal holds only the hash of a step's arguments, so the replay has to hash them again as that release did:

- Release 0.4.0 stored a *short digest* in ``Entry.digest``, and only for concurrent steps.
- Up to 0.7.0, our own dataclasses had other forms; see ``serialization/upgrades/forms.py``.
- Up to 0.9.0, large arrays were hashed as lists, pydantic's iterators as None, and a row's fields as JSON has them; see
  ``serialization/upgrades/conversions.py``.
- Up to 0.13.0, no sparse digest was stored; see ``sparse.py``. So a replay must guess which fields a class has gained,
  and what a replayed result was in its first run.

Up to 0.10.0, entries had no replay scope, and nothing shows which one has made them. ``identities.py`` lets such an
entry join the replay scope that takes it.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import hashlib
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import partial
from itertools import chain, combinations, islice
from types import FunctionType
from typing import Any, TypeAlias
from zoneinfo import ZoneInfo, available_timezones

from msgspec import Struct
from pydantic import BaseModel

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.introspection import closure_of
from zmqagents.runtime.durable.replay.digester import (
    IDS,
    SCALARS,
    ArgumentLabels,
    Digester,
    digest_of,
    digest_of_encoded,
    plain_digest,
)
from zmqagents.runtime.durable.replay.layouts import Default, Kind, layouts, stand_in
from zmqagents.runtime.durable.replay.sparse import SparseForm
from zmqagents.runtime.serialization.annotations import contents
from zmqagents.runtime.serialization.upgrades.conversions import has_conversions, original_of, unconverted
from zmqagents.runtime.serialization.upgrades.forms import earlier_forms

Field: TypeAlias = tuple[type, str]

MAX_GUESSES = 1024  # at the fields that were added: all choices among ten, or any two among forty
_MAX_GUESSED_BYTES = 4 << 20  # that are encoded for the guesses at one value, which takes up to a second
_MIN_GUESSES = 16
_MAX_SHORT_VALUES = 256


def earlier_digests(
    value: Any, digester: Digester, call: partial[Any] | None = None, *, is_new: bool = False
) -> Iterator[bytes]:
    """Yield the other digests that releases 0.5.0 to 0.9.0 may have stored for a value, the cheapest first.

    Args:
        value: A message, or the arguments of ``call``.
        digester: The digester that has just hashed it.
        call: The step's call, if the value is its arguments.
        is_new: Whether no stored entry can be the value's, which spares listing a large array.
    """
    if digester.digest_without_iterators:
        yield digester.digest_without_iterators
    yield from map(digest_of_encoded, earlier_forms(digester.encoded))
    if not is_new and (digester.has_large_array or has_conversions()):
        listing = _ListingDigester(digester.owner, covers_closures=digester.covers_closures)
        yield listing.digest(value, unconverted)
        yield from map(digest_of_encoded, earlier_forms(listing.encoded))
    # Release 0.9.0 passed a row's UUID or Decimal as a string, and so hashed it as a plain argument.
    if call is not None and has_conversions():
        plain = plain_digest(partial(call.func, *map(original_of, call.args), **call.keywords))
        if plain:
            yield plain


class _ListingDigester(Digester):
    """Hashes even a large array as a list."""

    def _members_of_array(self, array: Any) -> Any:
        return array.tolist()


# -- replayed results ------------------------------------------------------------------------------------------------


def digests_of_library_scalars(args: tuple[Any, ...]) -> Iterator[bytes]:
    """Yield the digests that these scalar arguments had if some were a library's in the first run, such as numpy's."""
    for members in (args, map(_float_as_text, args)):
        yield Digester(None, covers_closures=False).digest([list(members), {}])


def digests_before_replay(value: Any, digester: Digester) -> Iterator[bytes]:
    """Yield the digests that a value may have had when the steps' results in it were the originals."""
    converters: Iterable[Callable[[Any], Any]] = [_float_as_text, _whole_decimal_as_integer]
    if not digester.encoded:  # ``Digester._walk`` hashes the ``repr`` of each scalar
        converters = chain(converters, [_whole_float_as_integer], _zone_converters(value, digester))
    for convert in converters:
        rewriting = _WithoutFields(digester, (), convert)
        with suppress(Exception):  # a cycle, or a field that isn't set
            yield rewriting.digest(rewriting.without(value))


def _float_as_text(value: Any) -> Any:
    return str(value) if type(value) is float else value  # as numpy's float64 was hashed


def _whole_float_as_integer(value: Any) -> Any:
    return int(value) if type(value) is float and value.is_integer() else value


def _whole_decimal_as_integer(value: Any) -> Any:
    return int(value) if type(value) is Decimal and str(value).isdigit() else value  # as in ``price: Decimal = 0``


def _zone_converters(value: Any, digester: Digester) -> Iterator[Callable[[Any], Any]]:
    """Yield a function for each time zone that a time in the value may have had before it was stored."""
    inner = contents([value, *(members for _, members in digester.expanded.values())])
    times = [one for one in inner if type(one) is dt.datetime and one.tzinfo and type(one.tzinfo) is not ZoneInfo]
    if not times:
        return
    yield _at_fixed_offset
    for zone in map(ZoneInfo, sorted(available_timezones())):
        if any(_in_zone(zone, one) is not one for one in times[:_MIN_GUESSES]):
            yield partial(_in_zone, zone)


def _at_fixed_offset(value: Any) -> Any:
    offset = value.utcoffset() if type(value) is dt.datetime else None
    return value if offset is None else _in_zone(dt.timezone(offset), value)


def _in_zone(zone: dt.tzinfo, value: Any) -> Any:
    """Return a time in this zone if that has the time's offset, and otherwise the value itself."""
    if type(value) is dt.datetime and value.tzinfo and type(value.tzinfo) is not ZoneInfo:
        for fold in (0, 1):
            zoned = value.replace(tzinfo=zone, fold=fold)
            if zoned.utcoffset() == value.utcoffset():
                return zoned
    return value


# -- added fields ----------------------------------------------------------------------------------------------------


class AddedFields:
    """Hashes a value as it was before its classes gained fields. ``digester`` has just hashed it."""

    def __init__(self, value: Any, digester: Digester) -> None:
        self._value = value
        self._digester = digester
        self._at_default: dict[Field, bool] = {}
        """Whether each optional field has its default in all instances, in the order of their definitions."""
        self.computed: list[Field] = []
        """The fields whose default a function makes. Any value may be that default."""
        with suppress(Exception):  # a field that isn't set, or an application's ``==``
            self._find_fields()

    def _find_fields(self) -> None:
        form = SparseForm(self._digester)
        pending, seen = [self._value, self._digester.expanded], set()
        for value in pending:
            layout = layouts[type(value)]
            if layout is None or id(value) in seen:
                continue
            seen.add(id(value))
            members = list(layout.members(value))
            pending += members
            for name, member, default in zip(layout.fields, members, layout.defaults, strict=False):
                field = type(value), name
                if default is Default.COMPUTED and field not in self._at_default:
                    self.computed.append(field)
                if default is not Default.REQUIRED and self._at_default.get(field, True):
                    self._at_default[field] = default is Default.COMPUTED or form.is_default(member, default)

    def guesses(self) -> Iterator[Collection[Field]]:
        """Yield the sets of fields that a deploy may have added, the likeliest first."""
        fields = [field for field, is_default in self._at_default.items() if is_default]
        classes = dict.fromkeys(cls for cls, _ in fields)
        by_class = [[field for field in fields if field[0] is cls] for cls in classes]
        runs = [(own, start) for own in by_class for start in reversed(range(len(own)))]
        last_fields = (own[start:] for own, start in runs)
        adjacent = (own[start:end] for own, start in runs for end in range(start + 1, min(start + 5, len(own))))
        any_fields = (group for size in range(1, len(fields)) for group in combinations(reversed(fields), size))
        seen = set()
        for group in map(frozenset, chain([fields], last_fields, adjacent, any_fields)):
            if group and group not in seen:
                seen.add(group)
                yield group

    def full_digests(self, max_guesses: int = MAX_GUESSES) -> Iterator[bytes]:
        """Yield the digests of the value without each of the ``guesses``."""
        size_bytes = len(self._digester.encoded) or 1 << 14  # a value that msgspec can't encode is slow to hash
        affordable = max(_MIN_GUESSES, _MAX_GUESSED_BYTES // size_bytes)
        for added in islice(self.guesses(), min(max_guesses, affordable)):
            digester = _WithoutFields(self._digester, added)
            with suppress(Exception):  # as above, or a cycle
                yield digester.digest(digester.without(self._value))
                yield from map(digest_of_encoded, earlier_forms(digester.encoded))

    def sparse_digests(self, encode_opaque: Callable[[Any], Any] | None) -> Iterator[bytes]:
        """Yield the sparse digests of the value without some of its ``computed`` fields."""
        fields = self.computed[::-1]
        groups = (group for size in range(1, len(fields) + 1) for group in combinations(fields, size))
        for added in islice(groups, _MIN_GUESSES):
            with suppress(Exception):  # as in ``sparse_digest``
                yield SparseForm(self._digester, encode_opaque=encode_opaque, omitted=added).digest(self._value)


class _WithoutFields(Digester):
    """Hashes values as if their classes lacked some fields. ``convert`` is applied to each scalar."""

    def __init__(
        self, original: Digester, fields: Collection[Field], convert: Callable[[Any], Any] | None = None
    ) -> None:
        super().__init__(original.owner, covers_closures=original.covers_closures)
        self._original = original
        self._fields = fields
        self._convert = convert

    def without(self, value: Any) -> Any:
        """Return a copy of the containers and instances in a value, without the fields."""
        cls = type(value)
        layout = layouts[cls]
        if layout is None:
            return value if self._convert is None else self._convert(value)
        if layout.kind is Kind.DICT:
            return {self.without(key): self.without(item) for key, item in value.items()}
        members = [self.without(member) for member in layout.members(value)]
        if layout.kind in (Kind.SEQUENCE, Kind.SET):
            return frozenset(members) if layout.kind is Kind.SET else tuple(members)
        named = zip(layout.fields, members, layout.defaults, strict=False)
        kept = {
            name: member
            for name, member, default in named
            if (cls, name) not in self._fields and not _is_skipped(value, name, default)
        }
        earlier = stand_in(value, kept, members[-1] if members else None)
        return _Model(earlier) if layout.kind is Kind.MODEL else earlier

    def members_of(self, value: Any) -> Any:
        if type(value) is _Model:
            return value.members
        expanded = self._original.expanded
        return self.without(expanded[id(value)][1] if id(value) in expanded else super().members_of(value))


class _Model:
    """Stands for a model, which ``Digester._walk`` hashes in other ways than a list of its members."""

    def __init__(self, members: list[Any]) -> None:
        self.members = members


def _is_skipped(instance: Any, name: str, default: Any) -> bool:
    """Return whether msgspec doesn't encode a field of a struct or a dataclass."""
    if isinstance(instance, Struct):
        value = getattr(instance, name)
        is_empty = type(value) is type(default) and type(value) in (list, dict, set) and not value
        return instance.__struct_config__.omit_defaults and (value is default or is_empty)
    # A field with ``init=False`` and a default may exist only in the class.
    is_in_class = getattr(type(instance), name, Default.REQUIRED) is default
    return dataclasses.is_dataclass(instance) and is_in_class and name not in getattr(instance, "__dict__", (name,))


# -- release 0.4.0 -------------------------------------------------------------------------------------------------


def has_short_digest(entry: Entry) -> bool:
    """Return whether a stored step can be matched only by ``short_digest``."""
    return bool(entry.digest) and not entry.arguments


def short_digest(call: partial[Any]) -> bytes:
    """Hash a call as release 0.4.0 did: the first 256 values of its arguments, or else of its closure."""
    if plain := plain_digest(call, digest_of):
        return plain
    digest = hashlib.blake2b(digest_size=8)
    pending: list[Any] = [call]
    for _ in range(_MAX_SHORT_VALUES):
        if not pending:
            break
        value = pending.pop(0)
        # Stored entries hold this digest, so any change to the bytes hashed here would break their replay.
        if isinstance(value, bytes):
            digest.update(value + b"\0")
        elif isinstance(value, (*SCALARS, *IDS)):
            text = hex(value) if type(value) is int else str(value)
            digest.update(text.encode(errors="replace") + b"\0")
        else:
            digest.update(b"\1")
            with suppress(Exception):  # an application's object may raise anything, and is then opaque
                pending += islice(_members_of(value), _MAX_SHORT_VALUES)
    return digest.digest()


def _members_of(value: Any) -> Iterator[Any]:
    if isinstance(value, partial):
        yield from (value.args, value.keywords) if value.args or value.keywords else (value.func,)
    elif isinstance(value, (list, tuple)):
        yield from value
    elif isinstance(value, (set, frozenset)):
        # The order of a set differs between processes.
        yield from sorted(repr(item) for item in value if isinstance(item, SCALARS))
    elif isinstance(value, Mapping):
        yield from value.items()
    elif isinstance(value, BaseModel):
        yield from vars(value).values()
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield from (getattr(value, member.name) for member in dataclasses.fields(value))
    elif inspect.ismethod(value):
        yield value.__self__
    elif isinstance(value, ArgumentLabels):
        yield value.texts
    elif isinstance(value, FunctionType):
        yield value.__defaults__
        yield from (captured for _, captured in closure_of(value))


# -- release 0.10.0 ------------------------------------------------------------------------------------------------


def may_be_skipped(operation: Entry, entries: Iterable[Entry]) -> bool:
    """Return whether an operation without a replay scope was made during a graph's task that has since finished.

    A replay skips that task, so no other code may take the operation. ``entries`` are those of its nesting level.
    """
    tasks = (entry for entry in entries if entry.outcome == "done" and not entry.is_ordered)
    return any(task.started_ms <= operation.started_ms and task.index > operation.index for task in tasks)
