"""Gives each step of an attempt its path: it gathers the facts about tasks and arguments for ``core/matching.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any
from weakref import WeakSet

from msgspec import field
from msgspec.structs import replace

from zmqagents.runtime.durable.core.entries import Entry, EntryKind, Path, label_of
from zmqagents.runtime.durable.core.matching import Match, MatchKind, NameUse, match_step
from zmqagents.runtime.durable.core.warnings import Doubt
from zmqagents.runtime.durable.execution.digests import Arguments, are_identical
from zmqagents.runtime.durable.execution.journal import Journal
from zmqagents.runtime.durable.execution.stacks import TimedWait

CLAIM_S = 0.5  # for the other tasks to find their own steps, before one with unknown arguments takes the next


class _Name(NameUse):
    """Also which tasks have used it."""

    task: asyncio.Task[Any] | None = None
    """That of its latest use."""
    is_shared: bool = False
    is_of_0_4_0: bool = False
    """Whether that release has stored it, which matched even the items of a loop by their arguments."""
    has_waited: bool = False
    unreserved: list[Entry] = field(default_factory=list)
    """Its steps that have begun since ``reserve_running``."""
    replayed: dict[bytes, tuple[asyncio.Task[Any] | None, list[Any]]] = field(default_factory=dict)
    """By digest: the task and the opaque values of a concurrent step that has got a stored outcome."""
    set_aside: dict[bytes, list[Entry]] = field(default_factory=dict)
    """By digest: the operations that only an equal message can claim."""


class Identities:
    """Gives paths to the steps, waits and operations directly inside one step, or outside all steps."""

    def __init__(
        self, journal: Journal, scope: Path, owner: asyncio.Task[Any] | None, warn: Callable[[Doubt, str], None]
    ) -> None:
        self._journal = journal
        self._scope = scope
        self._warn = warn
        self._names: dict[tuple[EntryKind, str], _Name] = {}
        self._owner = owner
        self._tasks: WeakSet[asyncio.Task[Any]] = WeakSet()

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Those besides the owner that have begun a step, a wait or an operation here."""
        return list(self._tasks)

    def clear(self) -> None:
        """Drop the references to tasks, and to the attempt."""
        self._names.clear()
        self._owner = None
        self._warn = lambda _doubt, _name: None

    def is_claimed(self, entry: Entry) -> bool:
        """Whether this attempt has asked for the entry."""
        name, count = entry.path[-1]
        use = self._names.get((entry.kind, name))
        return use is not None and use.is_claimed(count) and not entry.is_set_aside

    async def claim(self, entry: Entry, name: str, arguments: Arguments | None, *, is_sequential: bool) -> Entry | None:
        """Set the path of a new entry, and return the stored one with that path.

        A use that raises counts too, or the next item of a loop would take its place.
        """
        use, stored = self._use_of(entry.kind, name)
        if arguments is None:
            return stored.get(self._take(use, entry, name, use.next_count))
        is_concurrent = use.is_shared or not is_sequential
        arguments.describe(entry, is_concurrent=is_concurrent)
        if is_concurrent:
            use.unreserved.append(entry)
        if not use.is_shared and not use.is_of_0_4_0:
            found = stored.get(self._take(use, entry, name, use.next_count))
            has_changed = found is not None and found.arguments not in (b"", entry.arguments)
        else:
            digests = [entry.fingerprint, entry.arguments, *([arguments.digest_of_0_4_0()] if use.is_of_0_4_0 else ())]
            match = await self._match(use, stored, digests)
            found = stored.get(self._take(use, entry, name, match.count))
            has_changed = match.kind is MatchKind.AMBIGUOUS
            self._check_distinct(use, entry, arguments, found)
        if has_changed and found is not None and found.has_ended and found.outcome != "abandoned":
            self._warn(Doubt.OTHER_ARGUMENTS, label_of(entry))
        return found

    async def claim_operation(self, entry: Entry, name: str, is_out_of_place: Callable[[Entry], bool]) -> Entry | None:
        """As ``claim``, for a submission or a signal whose ``arguments`` are set.

        The job may have built on an operation that a step or a wait follows, so that keeps its count whatever the
        message. Any other is set aside for an equal message: a handler without steps may rightly send others each time.
        """
        use, stored = self._use_of(entry.kind, name)
        match = match_step(use, stored, [entry.arguments], is_shared=use.is_shared)
        if match.kind is MatchKind.AMBIGUOUS and is_out_of_place(stored[match.count]):
            # A batch's failed item has succeeded in a retry, so the next count is a later item's. Its own entry, if
            # it has one yet, followed the same outcome.
            own = (count for count, one in stored.items() if one.seen == entry.seen and not use.is_claimed(count))
            return stored.get(self._take(use, entry, name, min(own, default=use.unused_count(stored))))
        if match.kind is MatchKind.AMBIGUOUS:
            self._set_aside_unfollowed(use, stored)
        if match.kind is not MatchKind.STORED and (equal := use.set_aside.get(entry.arguments)):
            self._take(use, entry, name, use.next_count if use.next_count not in stored else use.unused_count(stored))
            return self._move(equal.pop(0), entry.path)
        match = await self._match(use, stored, [entry.arguments])
        return stored.get(self._take(use, entry, name, match.count))

    def _move(self, operation: Entry, path: Path) -> Entry:
        """Give one that was set aside its place in this attempt's order, which later replays count."""
        moved = replace(operation, path=path, is_set_aside=False)
        self._journal.append(moved, self._journal.body_of(operation) if operation.has_output else b"")
        operation.arguments = b""
        self._journal.amend(operation)
        return moved

    def _set_aside_unfollowed(self, use: _Name, stored: Mapping[int, Entry]) -> None:
        followed_until = self._journal.entries.last_step_or_wait(self._scope)
        for count, one in sorted(stored.items()):
            if one.index > followed_until and not use.is_claimed(count):
                one.is_set_aside = True
                self._journal.amend(one)
                use.claim(count)
                use.set_aside.setdefault(one.arguments, []).append(one)

    def _use_of(self, kind: EntryKind, name: str) -> tuple[_Name, Mapping[int, Entry]]:
        stored = self._journal.entries.names_in(self._scope).get((kind, name), {})
        use = self._names.get((kind, name))
        if use is None:
            use = self._names[kind, name] = _Name()
            for count, one in stored.items():
                use.is_shared |= one.is_shared
                use.is_of_0_4_0 |= bool(one.digest) and not one.arguments
                if one.is_set_aside:
                    use.claim(count)
                    use.set_aside.setdefault(one.arguments, []).append(one)
        if use.task is None or use.task is not asyncio.current_task():
            self._note_task(use)
        return use, stored

    def _take(self, use: _Name, entry: Entry, name: str, count: int) -> int:
        use.claim(count)
        entry.path = (*self._scope, (name, count))
        entry.is_shared = use.is_shared
        return count

    def reserve_running(self, ending: Entry) -> None:
        """Store the arguments of the other running steps with its name, so that a replay knows their counts."""
        use = self._names.get((ending.kind, ending.path[-1][0]))
        while use is not None and use.unreserved:
            other = use.unreserved.pop()
            if other is not ending and other.path and self._journal.entries.find(other.kind, other.path) is None:
                self._journal.append(replace(other))

    def _note_task(self, use: _Name) -> None:
        """Tasks that have used a name one after the other may be concurrent all the same, if their timing differs."""
        task = asyncio.current_task()
        if task is not self._owner and task is not None:
            self._tasks.add(task)
            if not use.is_shared and (wait := TimedWait.of(self._owner)) is not None and wait.wraps(task):
                task = self._owner
        use.is_shared |= use.task not in (None, task)
        use.task = task

    async def _match(self, use: _Name, stored: Mapping[int, Entry], digests: list[bytes]) -> Match:
        by_arguments = use.is_shared or use.is_of_0_4_0
        match = match_step(use, stored, digests, is_shared=by_arguments)
        if match.kind is MatchKind.AMBIGUOUS and use.is_shared and not use.has_waited:
            await asyncio.sleep(CLAIM_S)
            use.has_waited = True
            match = match_step(use, stored, digests, is_shared=by_arguments)
        return match

    def _check_distinct(self, use: _Name, entry: Entry, arguments: Arguments, found: Entry | None) -> None:
        """Steps whose digests are equal are interchangeable, unless they differ in what no digest covers."""
        task = asyncio.current_task()
        twin = use.replayed.get(entry.fingerprint)
        if twin is not None and twin[0] is not task and not are_identical(twin[1], arguments.opaque):
            self._warn(Doubt.INDISTINGUISHABLE, label_of(entry))
        elif twin is None and use.is_shared and found is not None:
            use.replayed[entry.fingerprint] = task, arguments.opaque
