"""Assigns each step its journal path, by applying ``core/matching.py`` to the step's name, task and arguments."""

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
from zmqagents.runtime.durable.replay.digests import Arguments, are_identical, digest_of_0_4_0
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.rounds import Rounds

CLAIM_S = 0.5  # for the other tasks to find their own steps, before one with unknown arguments takes the next
_NO_STEPS = ("note", "job", "cancel")


class _Name(NameUse):
    """Tracks one step name during an attempt: which of its journal entries are matched, and which tasks use it."""

    task: asyncio.Task[Any] | None = None
    """The task that used the name most recently."""
    is_shared: bool = False
    is_of_0_4_0: bool = False
    """Whether release 0.4.0 stored steps with this name. If so, they are matched by arguments, as in that release."""
    has_waited: bool = False
    unreserved: list[Entry] = field(default_factory=list)
    """The concurrent steps with this name that have begun, and may still need a placeholder in the journal."""
    replayed: dict[bytes, tuple[asyncio.Task[Any] | None, list[Any]]] = field(default_factory=dict)
    """The concurrent steps replayed so far, as a map from argument hash to (task, inputs that can't be hashed).

    It reveals different steps with the same hash, whose outcomes a replay could swap.
    """
    set_aside: dict[bytes, list[Entry]] = field(default_factory=dict)
    """The stored job submissions and signals that are matched by content instead of call order, by message hash."""
    unfinished: dict[bytes, Entry] = field(default_factory=dict)
    """The stored steps that must run again and that this attempt has not requested yet, by argument digest."""


class Identities:
    """Matches the steps, waits and operations of one scope to journal entries, by assigning their paths.

    A scope is the code directly inside one step, or outside all steps. Its ``owner`` is the task that runs that code.
    """

    def __init__(
        self, journal: Journal, scope: Path, owner: asyncio.Task[Any] | None, warn: Callable[[Doubt, str], None]
    ) -> None:
        self._journal = journal
        self._scope = scope
        self._warn = warn
        self._names: dict[tuple[EntryKind, str], _Name] = {}
        self._owner = owner
        self._tasks: MutableMapping[asyncio.Task[Any], Round | None] = {}
        """The extra asyncio tasks that the handler or enclosing step uses, each mapped to its first journal entry.

        Tasks have no id that lasts across attempts, so that entry identifies the task in a replay.
        """
        self._origins: dict[Round, Round] = {}
        """A map from each journal entry requested by a spawned task to the first entry of that task, its identifier."""
        self._rounds: Rounds | None = None
        """The tracker of loop iterations; None until a step fails or runs again."""
        self.displaced: dict[Path, Entry] = {}
        """The unfinished steps that this replay is at risk of skipping, by journal path.

        A call with such a step's arguments has got another step's stored result, as when a loop's list has changed
        between attempts. A step is removed when the handler reaches its path.
        """

    def tasks(self) -> list[asyncio.Task[Any]]:
        """Return the tasks that have begun a step, wait or operation at this nesting level.

        The task that runs the handler or the enclosing step itself is left out.
        """
        return list(self._tasks)

    def clear(self) -> None:
        """Drop the references to tasks, and to the attempt."""
        self._names.clear()
        self._owner = self._rounds = None
        self._warn = lambda _doubt, _name: None

    def is_claimed(self, entry: Entry) -> bool:
        """Return whether this attempt has requested the step, wait or operation that the entry records."""
        name, count = entry.path[-1]
        use = self._names.get((entry.kind, name))
        return use is not None and use.is_claimed(count) and not entry.is_set_aside

    def was_passed_over(self, entry: Entry) -> bool:
        """Return whether a retried loop iteration has skipped this stored entry, taking it for a later iteration's."""
        return self._rounds is not None and entry.index in self._rounds.passed_over

    async def claim(self, entry: Entry, name: str, arguments: Arguments | None, *, is_sequential: bool) -> Entry | None:
        """Match a step or wait that is beginning to its stored journal entry, and return that, or None if it is new.

        Sets ``entry.path``. ``is_sequential`` says that only one task has run steps at this nesting level. A step that
        raises keeps its path, or a loop's next iteration would take it.
        """
        use, stored = self._use_of(entry.kind, name)
        # Waits and the steps of adapters have no digest, and are matched by name and count alone.
        if arguments is None:
            count = use.next_count if use.is_shared else self._next_count(use, stored, entry, name)
            return self._take(use, stored, entry, name, count)
        use.is_shared |= self._is_of_another_task(stored.get(use.next_count))
        is_concurrent = use.is_shared or not is_sequential
        arguments.describe(entry, is_concurrent=is_concurrent)
        if is_concurrent:
            use.unreserved.append(entry)
        # One task uses a name in a fixed order. Concurrent tasks may arrive in any order, so their digests decide.
        if not use.is_shared and not use.is_of_0_4_0:
            found = self._take(use, stored, entry, name, self._next_count(use, stored, entry, name))
            has_changed = found is not None and found.arguments not in (b"", entry.arguments)
        else:
            digests = [
                entry.fingerprint,
                entry.arguments,
                *([digest_of_0_4_0(arguments.call)] if use.is_of_0_4_0 else ()),
            ]
            match = await self._match(use, stored, entry, name, digests)
            found = self._take(use, stored, entry, name, match.count)
            has_changed = match.kind is MatchKind.AMBIGUOUS
            self._check_distinct(use, entry, arguments, found)
        if found is not None:
            self._check_arguments(use, entry, found, has_changed=has_changed)
        return found

    def _check_arguments(self, use: _Name, entry: Entry, found: Entry, *, has_changed: bool) -> None:
        """Warn if a replayed step (``entry``) has different arguments than its stored entry (``found``).

        The warning is fatal if a loop's list has changed so that an unfinished item would be skipped: that item's
        arguments got another step's result, and its own step is now called with different ones. A loop that passes the
        same value to every step, such as today's date, skips nothing.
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
        """Match a job submission or signal to the stored entry that it repeats, and return that, or None if new.

        Sets ``entry.path``; ``entry.arguments`` must hold the message's hash. A stored entry that a step or wait
        follows is matched by call order even if the message differs, since the job may depend on it. Any other matches
        only an equal message, since a handler without steps may rightly send different ones in each attempt. The same
        goes for an entry made after a failure that the job has since got past.
        """
        use, stored = self._use_of(entry.kind, name)
        use.is_shared |= self._is_of_another_task(stored.get(use.next_count))
        match = match_step(use, stored, [entry.arguments], is_shared=use.is_shared)
        # If ``count`` is not the next count, that one belongs to a later loop item, and a failed item is catching up.
        is_by_count = not use.is_shared or match.kind is MatchKind.AMBIGUOUS
        count = self._next_count(use, stored, entry, name) if is_by_count else use.next_count
        is_stored = match.kind is MatchKind.STORED if count == use.next_count else count in stored
        if match.kind is MatchKind.AMBIGUOUS and count == use.next_count:
            self._set_aside_others(use, stored, entry)  # which moves the next count, perhaps on to a later item's
            count = self._next_count(use, stored, entry, name)
        # An earlier attempt sent this message at another position. Reuse its id, or it would be sent twice.
        if not is_stored and (equal := use.set_aside.get(entry.arguments)):
            self._take(use, stored, entry, name, count if count not in stored else use.unused_count(stored))
            return self._move(equal.pop(0), entry)
        if count == use.next_count:
            count = (await self._match(use, stored, entry, name, [entry.arguments])).count
        return self._take(use, stored, entry, name, count)

    def _move(self, operation: Entry, place: Entry) -> Entry:
        """Copy a stored submission or signal to the journal path of ``place``, and return the copy.

        This attempt sends the same message at a different position, where later replays will look for it.
        """
        moved = replace(operation, path=place.path, round=place.round, is_set_aside=False)
        self._journal.append(moved, self._journal.body_of(operation) if operation.has_output else b"")
        operation.arguments = b""
        self._journal.amend(operation)
        return moved

    def _set_aside_others(self, use: _Name, stored: Mapping[int, Entry], entry: Entry) -> None:
        """Mark unmatched stored submissions or signals to be matched by content from now on, not by call order.

        Called when the new ``entry`` has a different message than the next stored one. Entries on which later steps may
        depend stay as they are.
        """
        followed_until = self._last_unclaimed_step_or_wait()
        rounds = self._rounds
        for count, one in sorted(stored.items()):
            if use.is_claimed(count) or (rounds is not None and rounds.is_of_later_item(one)):
                continue
            # An alert sent from an ``except`` block must not stand in for the message that follows a success.
            has_handled_failure = one.is_in_except and not entry.is_in_except
            has_followed_failure = rounds is not None and rounds.precedes_rerun(one)
            if one.index > followed_until or has_handled_failure or has_followed_failure:
                one.is_set_aside = True
                self._journal.amend(one)
                use.claim(count)
                use.set_aside.setdefault(one.arguments, []).append(one)

    def _last_unclaimed_step_or_wait(self) -> int:
        """Return the index of the last stored step or wait that this attempt has not requested, or -1.

        A requested entry comes earlier in the code, even if a retry has stored it later.
        """
        entries = (one for one in self._journal.entries.directly_in(self._scope) if one.kind not in _NO_STEPS)
        return max((one.index for one in entries if not self.is_claimed(one)), default=-1)

    def _use_of(self, kind: EntryKind, name: str) -> tuple[_Name, Mapping[int, Entry]]:
        """Return the matching state for a step name, and the stored entries with that name by occurrence number.

        Also records that the current task uses the name.
        """
        stored = self._journal.entries.names_in(self._scope).get((kind, name), {})
        use = self._names.get((kind, name))
        if use is None:
            use = self._names[kind, name] = _Name()
            use.unfinished = {one.arguments: one for one in stored.values() if not one.has_ended}
            for count, one in stored.items():
                use.is_shared |= one.is_shared
                use.is_of_0_4_0 |= bool(one.digest) and not one.arguments
                # An operation that an earlier attempt has set aside must not be matched by its position again.
                if one.is_set_aside:
                    use.claim(count)
                    use.set_aside.setdefault(one.arguments, []).append(one)
        if use.task is None or use.task is not asyncio.current_task():
            self._note_task(use)
        return use, stored

    def _next_count(self, use: _Name, stored: Mapping[int, Entry], entry: Entry, name: str) -> int:
        """Return the next free occurrence number for a step with this name, skipping those of later loop iterations."""
        return use.next_count if self._rounds is None else self._rounds.count_for(entry, name, stored)

    def _take(self, use: _Name, stored: Mapping[int, Entry], entry: Entry, name: str, count: int) -> Entry | None:
        """Make ``entry`` occurrence number ``count`` of its name, and return the entry stored for that, or None."""
        use.claim(count)
        entry.path = (*self._scope, (name, count))
        entry.is_shared = use.is_shared
        # Tasks have no identity across attempts, so tag each entry with the first entry of its task.
        if self._tasks and (task := asyncio.current_task()) is not None and task in self._tasks:
            key = entry.kind, name, count
            entry.origin = self._tasks[task]
            self._tasks[task] = self._origins[key] = entry.origin or key
        found = stored.get(count)
        if self._rounds is not None or (found is not None and found.is_rerun):
            self.rounds().note_beginning(entry, found)
        return found

    def _is_of_another_task(self, stored: Entry | None) -> bool:
        """Return whether the stored entry belongs to another task of this replay, which may not have reached it yet."""
        if stored is None or stored.origin not in self._origins:
            return False
        task = asyncio.current_task()
        return task is not None and self._origins[stored.origin] != self._tasks.get(task)

    def rounds(self) -> Rounds:
        """Return the tracker of loop iterations, which the first call creates and thereby switches on."""
        self._rounds = self._rounds or Rounds(self._journal, self._owner, self._names, self._warn)
        return self._rounds

    def reserve_running(self, ending: Entry) -> None:
        """Add journal placeholders for the running steps that have the same name as the finishing step ``ending``.

        Otherwise a replay after a crash could give the finished step's outcome to one of them.
        """
        use = self._names.get((ending.kind, ending.path[-1][0]))
        while use is not None and use.unreserved:
            other = use.unreserved.pop()
            if other is not ending and other.path and self._journal.entries.find(other.kind, other.path) is None:
                self._journal.append(replace(other))

    def _note_task(self, use: _Name) -> None:
        """Record that the current task uses a name, and mark the name as shared if another task has used it.

        Even tasks that use it one after the other count, since their timing may differ in a replay.
        """
        task = asyncio.current_task()
        if task is not self._owner and task is not None:
            self._tasks = self._tasks or WeakKeyDictionary()
            self._tasks.setdefault(task, None)
            if not use.is_shared:
                # Before Python 3.12, ``wait_for`` runs each step in a new task, which is no real concurrency.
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
            # A slower task may have exactly the stored arguments. Let it claim its entry before going by order.
            await asyncio.sleep(CLAIM_S)
            use.has_waited = True
            match = self._match_now(use, stored, digests)
        return match

    def _match_now(self, use: _Name, stored: Mapping[int, Entry], digests: list[bytes]) -> Match:
        """Look a step up among the ``stored`` entries with its name, by its argument hashes or else by call order.

        Matching by order skips the entries of other tasks. Unlike ``_match``, this doesn't wait for those tasks.
        """
        match = match_step(use, stored, digests, is_shared=use.is_shared or use.is_of_0_4_0)
        if match.kind is not MatchKind.AMBIGUOUS or not self._is_of_another_task(stored[match.count]):
            return match
        left = [count for count, one in stored.items() if not (use.is_claimed(count) or self._is_of_another_task(one))]
        return Match(MatchKind.AMBIGUOUS, min(left)) if left else Match(MatchKind.NEW, use.unused_count(stored))

    def _check_distinct(self, use: _Name, entry: Entry, arguments: Arguments, found: Entry | None) -> None:
        """Warn if concurrent steps have equal digests but differ in values that no digest covers.

        A replay could swap the outcomes of such steps.
        """
        task = asyncio.current_task()
        twin = use.replayed.get(entry.fingerprint)
        if twin is not None and twin[0] is not task and not are_identical(twin[1], arguments.opaque):
            self._warn(Doubt.INDISTINGUISHABLE, label_of(entry))
        elif twin is None and use.is_shared and found is not None:
            use.replayed[entry.fingerprint] = task, arguments.opaque
