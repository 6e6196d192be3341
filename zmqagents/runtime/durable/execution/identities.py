"""Gives each step of an attempt its path: it gathers the facts about tasks and arguments for ``core/matching.py``."""

from __future__ import annotations

import asyncio
import dataclasses
import datetime as dt
import hashlib
import inspect
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec
from autogen_core import AgentId, TopicId
from msgspec import field
from msgspec.structs import replace
from pydantic import BaseModel

from zmqagents.runtime.durable.core.entries import Entry, EntryKind, Path
from zmqagents.runtime.durable.core.matching import MatchKind, NameUse, match_step, take_next
from zmqagents.runtime.durable.execution.journal import Journal

logger = logging.getLogger("zmqagents")

CLAIM_S = 0.5  # for the other tasks to find their own steps, before one with unknown arguments takes the next
MAX_DIGESTED = 256  # values in a step's arguments; the rest is ignored

_SCALARS = (str, bytes, int, float, NoneType, Enum, UUID, Decimal, dt.date, dt.time, dt.timedelta, PurePath)
_IDS = (AgentId, TopicId)
_PLAIN = frozenset([str, bytes, int, float, bool, NoneType])


class _Name(NameUse):
    """Also which tasks have used it."""

    task: asyncio.Task[Any] | None = None
    number: int = 0
    """The task of its latest use, and the number of that use among those of all names."""
    is_shared: bool = False
    has_waited: bool = False
    has_warned: bool = False
    unreserved: list[Entry] = field(default_factory=list)
    """Its steps that have begun since ``reserve_running``."""


class Identities:
    """Gives paths to the steps and waits directly inside one step, or outside all steps."""

    def __init__(self, journal: Journal, scope: Path) -> None:
        self._journal = journal
        self._scope = scope
        self._names: dict[tuple[EntryKind, str], _Name] = {}
        self._uses = 0
        self._first_uses: WeakKeyDictionary[asyncio.Task[Any], int] = WeakKeyDictionary()

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Those that have begun a step or a wait here."""
        return list(self._first_uses)

    def clear(self) -> None:
        """Drop the references to tasks."""
        self._names.clear()

    def is_claimed(self, entry: Entry) -> bool:
        """Whether this attempt has asked for the entry."""
        name, count = entry.path[-1]
        use = self._names.get((entry.kind, name))
        return use is not None and use.is_claimed(count)

    async def claim(
        self, entry: Entry, name: str, function: Callable[[], Any] | None, *, is_sequential: bool
    ) -> Entry | None:
        """Set the path of a new entry, and return the stored one with that path.

        A use that raises counts too, or the next item of a loop would take its place.
        """
        use = self._names.get((entry.kind, name))
        if use is None:
            use = self._names[entry.kind, name] = _Name()
        is_same_task = self._note_task(use)
        stored = self._journal.entries.names_in(self._scope).get((entry.kind, name), {})
        if stored and not use.next_count:
            use.is_shared |= any(one.is_shared for one in stored.values())
        if function is not None and (use.is_shared or not is_sequential):
            entry.digest = digest_of(function)
            use.unreserved.append(entry)
        elif isinstance(function, partial) and (function.args or function.keywords):
            entry.digest = digest_of(function)
        count = use.next_count
        if stored and entry.digest:
            is_loop = not use.is_shared and (is_same_task or is_sequential)
            count = await self._match(use, stored, entry.digest, name, is_loop=is_loop)
        use.claim(count)
        entry.path = (*self._scope, (name, count))
        entry.is_shared = use.is_shared
        return stored.get(count)

    def reserve_running(self, ending: Entry) -> None:
        """Store the arguments of the other running steps with its name, so that a replay knows their counts."""
        use = self._names.get((ending.kind, ending.path[-1][0]))
        while use is not None and use.unreserved:
            other = use.unreserved.pop()
            if other is not ending and other.path and self._journal.entries.find(other.kind, other.path) is None:
                self._journal.append(replace(other))

    def _note_task(self, use: _Name) -> bool:
        """Returns whether the current task has also made the previous use of the name."""
        task, previous = asyncio.current_task(), use.task
        self._uses += 1
        if task is not None and task is not previous:
            first_use = self._first_uses.setdefault(task, self._uses)
            if previous is not None and (
                not previous.done() or first_use < use.number or _may_be_older(task, previous)
            ):
                use.is_shared = True
        use.task = task
        use.number = self._uses
        return task is previous

    async def _match(self, use: _Name, stored: dict[int, Entry], digest: bytes, name: str, *, is_loop: bool) -> int:
        """The count of the stored step that has these arguments, or else the next one."""
        match = match_step(use, stored, digest, is_loop=is_loop)
        if match.kind is MatchKind.AMBIGUOUS and use.is_shared and not use.has_waited:
            await asyncio.sleep(CLAIM_S)
            use.has_waited = True
            match = match_step(use, stored, digest, is_loop=is_loop)
        if match.kind is not MatchKind.AMBIGUOUS:
            return match.count
        if (use.is_shared or digest in use.guessed) and not use.has_warned:
            use.has_warned = True
            logger.warning(
                "%s: %s the step name %r with arguments that differ from the stored ones, so their results are matched"
                " by order and may be swapped. Put the item into the name",
                self._journal.job.label,
                "the items of a loop use" if is_loop else "concurrent tasks use",
                name,
            )
        take_next(use, stored, is_loop=is_loop)
        return match.count


def _may_be_older(task: asyncio.Task[Any], other: asyncio.Task[Any]) -> bool:
    """Whether the task was created before the other. Only the default names of tasks tell that."""
    number, other_number = (one.get_name().removeprefix("Task-") for one in (task, other))
    return not (number.isdecimal() and other_number.isdecimal()) or int(number) < int(other_number)


def digest_of(call: Callable[[], Any]) -> bytes:
    """A hash of the plain data among a call's arguments, or else in its function's closure."""
    digest = hashlib.blake2b(digest_size=8)
    if isinstance(call, partial) and call.args and not call.keywords and _PLAIN.issuperset(map(type, call.args)):
        try:  # the usual case, in a fifth of the time
            digest.update(msgspec.msgpack.encode(call.args))
            return digest.digest()
        except (OverflowError, UnicodeEncodeError):  # a huge integer, or a lone surrogate
            pass
    pending: list[Any] = [call]
    for _ in range(MAX_DIGESTED):
        if not pending:
            break
        value = pending.pop(0)
        if isinstance(value, bytes):
            digest.update(value + b"\0")
        elif isinstance(value, (*_SCALARS, *_IDS)):
            text = hex(value) if type(value) is int else str(value)  # ``str`` refuses very long integers
            digest.update(text.encode(errors="replace") + b"\0")
        else:
            digest.update(b"\1")
            with suppress(Exception):  # an application's object may raise anything, and is then opaque
                pending += islice(_members_of(value), MAX_DIGESTED)
    return digest.digest()


def _members_of(value: Any) -> Iterator[Any]:
    """Nothing for an object that is not plain data, such as a client or an agent."""
    if isinstance(value, partial):
        # A closure often holds what changes during the job, so it counts only where there is nothing else to go by.
        yield from (value.args, value.keywords) if value.args or value.keywords else (value.func,)
    elif isinstance(value, (list, tuple)):
        yield from value
    elif isinstance(value, (set, frozenset)):
        yield from sorted(repr(item) for item in value if isinstance(item, _SCALARS))
    elif isinstance(value, Mapping):
        yield from value.items()
    elif isinstance(value, BaseModel):
        yield from vars(value).values()
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        yield from (getattr(value, member.name) for member in dataclasses.fields(value))
    elif inspect.ismethod(value):
        yield value.__self__
    elif inspect.isfunction(value):
        yield value.__defaults__
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # not assigned yet
                yield cell.cell_contents
