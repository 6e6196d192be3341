"""Gives each step of an attempt its path: it gathers the facts about tasks and arguments for ``core/matching.py``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any
from weakref import WeakKeyDictionary

from msgspec import field
from msgspec.structs import replace

from zmqagents.runtime.durable.core.entries import Entry, EntryKind, Path, Round, label_of
from zmqagents.runtime.durable.core.matching import Match, MatchKind, NameUse, match_step
from zmqagents.runtime.durable.core.warnings import Doubt
from zmqagents.runtime.durable.introspection import acting_task
from zmqagents.runtime.durable.replay.digests import Arguments, are_identical
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.rounds import Rounds

CLAIM_S = 0.5  # for the other tasks to find their own steps, before one with unknown arguments takes the next
_NO_STEPS = ("note", "job", "cancel")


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
    unfinished: dict[bytes, Entry] = field(default_factory=dict)
    """By their arguments: the stored steps that have to run again, and that this attempt has yet to ask for."""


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
        self._tasks: MutableMapping[asyncio.Task[Any], Round | None] = {}
        """Those besides the owner, each with its first entry, by which a replay recognizes it. Most jobs have none."""
        self._origins: dict[Round, Round] = {}
        """For each entry that one of them has claimed: the first entry of that task."""
        self._rounds: Rounds | None = None
        """Created by the first failure, or by the first step that has run again."""
        self.displaced: dict[Path, Entry] = {}
        """The unfinished steps whose arguments have got another step's result, until their own place is reached."""

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Those besides the owner that have begun a step, a wait or an operation here."""
        return list(self._tasks)

    def clear(self) -> None:
        """Drop the references to tasks, and to the attempt."""
        self._names.clear()
        self._owner = self._rounds = None
        self._warn = lambda _doubt, _name: None

    def is_claimed(self, entry: Entry) -> bool:
        """Whether this attempt has asked for the entry."""
        name, count = entry.path[-1]
        use = self._names.get((entry.kind, name))
        return use is not None and use.is_claimed(count) and not entry.is_set_aside

    def was_passed_over(self, entry: Entry) -> bool:
        """Whether another step has run in its place, since it belonged to a later item of a loop."""
        return self._rounds is not None and entry.index in self._rounds.passed_over

    def note_failure(self, entry: Entry) -> None:
        """The current task is about to get the exception of a step."""
        self._track_rounds().note_failure(entry)

    def note_rerun(self, entry: Entry) -> None:
        """An operation that has got its path replaces a child that has failed."""
        self._track_rounds().note_rerun(entry)

    async def claim(self, entry: Entry, name: str, arguments: Arguments | None, *, is_sequential: bool) -> Entry | None:
        """Set the path of a new entry, and return the stored one with that path.

        A use that raises counts too, or the next item of a loop would take its place.
        """
        use, stored = self._use_of(entry.kind, name)
        if arguments is None:
            count = use.next_count if use.is_shared else self._next_count(use, stored, entry, name)
            return self._take(use, stored, entry, name, count)
        use.is_shared |= self._is_of_another_task(stored.get(use.next_count))
        is_concurrent = use.is_shared or not is_sequential
        arguments.describe(entry, is_concurrent=is_concurrent)
        if is_concurrent:
            use.unreserved.append(entry)
        if not use.is_shared and not use.is_of_0_4_0:
            found = self._take(use, stored, entry, name, self._next_count(use, stored, entry, name))
            has_changed = found is not None and found.arguments not in (b"", entry.arguments)
        else:
            digests = [entry.fingerprint, entry.arguments, *([arguments.digest_of_0_4_0()] if use.is_of_0_4_0 else ())]
            match = await self._match(use, stored, entry, name, digests)
            found = self._take(use, stored, entry, name, match.count)
            has_changed = match.kind is MatchKind.AMBIGUOUS
            self._check_distinct(use, entry, arguments, found)
        if found is not None:
            self._check_arguments(use, entry, found, has_changed=has_changed)
        return found

    def _check_arguments(self, use: _Name, entry: Entry, found: Entry, *, has_changed: bool) -> None:
        """Warn of a replay with other arguments, and stop a loop whose items have shifted.

        A loop that passes today's date also gets earlier results for a failed step's arguments. But it then asks for
        that step with the same ones, so nothing is lost.
        """
        if not found.has_ended:
            was_displaced = self.displaced.pop(found.path, None) is not None
            use.unfinished.pop(entry.arguments, None)
            if was_displaced and has_changed:
                self._warn(Doubt.SHIFTED_ITEMS, label_of(found))
        elif has_changed and found.outcome != "abandoned":
            self._warn(Doubt.OTHER_ARGUMENTS, label_of(entry))
            if found.outcome == "done" and (own := use.unfinished.get(entry.arguments)) is not None:
                self.displaced[own.path] = own

    async def claim_operation(self, entry: Entry, name: str) -> Entry | None:
        """As ``claim``, for a submission or a signal whose ``arguments`` are set.

        The job may have built on an operation that a step or a wait follows, so that keeps its count whatever the
        message. Any other is set aside for an equal message: a handler without steps may rightly send others each time.
        So is one that has followed a failure, once the job gets past that.
        """
        use, stored = self._use_of(entry.kind, name)
        use.is_shared |= self._is_of_another_task(stored.get(use.next_count))
        match = match_step(use, stored, [entry.arguments], is_shared=use.is_shared)
        # Another count than the next means that the next is a later item's, so this one is its own, or new.
        is_by_count = not use.is_shared or match.kind is MatchKind.AMBIGUOUS
        count = self._next_count(use, stored, entry, name) if is_by_count else use.next_count
        is_stored = match.kind is MatchKind.STORED if count == use.next_count else count in stored
        if match.kind is MatchKind.AMBIGUOUS and count == use.next_count:
            self._set_aside_others(use, stored, entry)  # which moves the next count, perhaps on to a later item's
            count = self._next_count(use, stored, entry, name)
        if not is_stored and (equal := use.set_aside.get(entry.arguments)):
            self._take(use, stored, entry, name, count if count not in stored else use.unused_count(stored))
            return self._move(equal.pop(0), entry)
        if count != use.next_count:
            return self._take(use, stored, entry, name, count)
        match = await self._match(use, stored, entry, name, [entry.arguments])
        return self._take(use, stored, entry, name, match.count)

    def _move(self, operation: Entry, place: Entry) -> Entry:
        """Give one that was set aside its place in this attempt's order, which later replays count."""
        moved = replace(operation, path=place.path, round=place.round, is_set_aside=False)
        self._journal.append(moved, self._journal.body_of(operation) if operation.has_output else b"")
        operation.arguments = b""
        self._journal.amend(operation)
        return moved

    def _set_aside_others(self, use: _Name, stored: Mapping[int, Entry], entry: Entry) -> None:
        followed_until = self._last_unclaimed_step_or_wait()
        rounds = self._rounds
        for count, one in sorted(stored.items()):
            if use.is_claimed(count) or (rounds is not None and rounds.is_of_later_item(one)):
                continue
            has_handled_failure = one.is_in_except and not entry.is_in_except
            has_followed_failure = rounds is not None and rounds.precedes_rerun(one)
            if one.index > followed_until or has_handled_failure or has_followed_failure:
                one.is_set_aside = True
                self._journal.amend(one)
                use.claim(count)
                use.set_aside.setdefault(one.arguments, []).append(one)

    def _last_unclaimed_step_or_wait(self) -> int:
        """Its index, or -1. One that is claimed comes earlier in the code, even if a retry has stored it later."""
        entries = (one for one in self._journal.entries.directly_in(self._scope) if one.kind not in _NO_STEPS)
        return max((one.index for one in entries if not self.is_claimed(one)), default=-1)

    def _use_of(self, kind: EntryKind, name: str) -> tuple[_Name, Mapping[int, Entry]]:
        stored = self._journal.entries.names_in(self._scope).get((kind, name), {})
        use = self._names.get((kind, name))
        if use is None:
            use = self._names[kind, name] = _Name()
            use.unfinished = {one.arguments: one for one in stored.values() if not one.has_ended}
            for count, one in stored.items():
                use.is_shared |= one.is_shared
                use.is_of_0_4_0 |= bool(one.digest) and not one.arguments
                if one.is_set_aside:
                    use.claim(count)
                    use.set_aside.setdefault(one.arguments, []).append(one)
        if use.task is None or use.task is not asyncio.current_task():
            self._note_task(use)
        return use, stored

    def _next_count(self, use: _Name, stored: Mapping[int, Entry], entry: Entry, name: str) -> int:
        """The least that is unclaimed, unless a failed item of a loop is catching up."""
        return use.next_count if self._rounds is None else self._rounds.count_for(entry, name, stored)

    def _take(self, use: _Name, stored: Mapping[int, Entry], entry: Entry, name: str, count: int) -> Entry | None:
        use.claim(count)
        entry.path = (*self._scope, (name, count))
        entry.is_shared = use.is_shared
        if self._tasks and (task := asyncio.current_task()) is not None and task in self._tasks:
            key = entry.kind, name, count
            entry.origin = self._tasks[task]
            self._tasks[task] = self._origins[key] = entry.origin or key
        found = stored.get(count)
        if self._rounds is not None or (found is not None and found.is_rerun):
            self._track_rounds().note_beginning(entry, found)
        return found

    def _is_of_another_task(self, stored: Entry | None) -> bool:
        """Whether the task that has made the entry is here again, and is not the current one. It may be behind."""
        if stored is None or stored.origin not in self._origins:
            return False
        task = asyncio.current_task()
        return task is not None and self._origins[stored.origin] != self._tasks.get(task)

    def _track_rounds(self) -> Rounds:
        self._rounds = self._rounds or Rounds(self._journal, self._owner, self._names, self._warn)
        return self._rounds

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
            self._tasks = self._tasks or WeakKeyDictionary()
            self._tasks.setdefault(task, None)
            if not use.is_shared:
                task = acting_task(self._owner)
        use.is_shared |= use.task not in (None, task)
        use.task = task

    async def _match(
        self, use: _Name, stored: Mapping[int, Entry], entry: Entry, name: str, digests: list[bytes]
    ) -> Match:
        match = self._match_now(use, stored, digests)
        if (
            match.kind is MatchKind.AMBIGUOUS
            and (count := self._next_count(use, stored, entry, name)) != use.next_count
        ):
            # A failed item is catching up, and the entry with other arguments is a later item's.
            return Match(MatchKind.AMBIGUOUS if count in stored else MatchKind.NEW, count)
        if match.kind is MatchKind.AMBIGUOUS and use.is_shared and not use.has_waited:
            await asyncio.sleep(CLAIM_S)
            use.has_waited = True
            match = self._match_now(use, stored, digests)
        return match

    def _match_now(self, use: _Name, stored: Mapping[int, Entry], digests: list[bytes]) -> Match:
        """An entry with other arguments may be this step's only if no other task has made it."""
        match = match_step(use, stored, digests, is_shared=use.is_shared or use.is_of_0_4_0)
        if match.kind is not MatchKind.AMBIGUOUS or not self._is_of_another_task(stored[match.count]):
            return match
        left = [count for count, one in stored.items() if not (use.is_claimed(count) or self._is_of_another_task(one))]
        return Match(MatchKind.AMBIGUOUS, min(left)) if left else Match(MatchKind.NEW, use.unused_count(stored))

    def _check_distinct(self, use: _Name, entry: Entry, arguments: Arguments, found: Entry | None) -> None:
        """Steps whose digests are equal are interchangeable, unless they differ in what no digest covers."""
        task = asyncio.current_task()
        twin = use.replayed.get(entry.fingerprint)
        if twin is not None and twin[0] is not task and not are_identical(twin[1], arguments.opaque):
            self._warn(Doubt.INDISTINGUISHABLE, label_of(entry))
        elif twin is None and use.is_shared and found is not None:
            use.replayed[entry.fingerprint] = task, arguments.opaque
