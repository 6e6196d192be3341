"""What a replay needs for journals of earlier releases that can't be upgraded as they are read.

A journal holds only the hash of a step's arguments, so the replay has to hash them again as that release did:

- Release 0.4.0 stored a *short digest* in ``Entry.digest``, and only for concurrent steps.
- Up to 0.7.0, our own dataclasses had other forms; see ``serialization/upgrades/forms.py``.
- Up to 0.9.0, large arrays were hashed as lists, pydantic's iterators as None, and a row's fields as JSON has them; see
  ``serialization/upgrades/conversions.py``.

Up to 0.10.0, entries had no replay scope, and nothing shows which one has made them. ``identities.py`` lets such an
entry join the replay scope that takes it.
"""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType
from typing import Any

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
from zmqagents.runtime.serialization.upgrades.conversions import has_conversions, original_of, unconverted
from zmqagents.runtime.serialization.upgrades.forms import earlier_forms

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
