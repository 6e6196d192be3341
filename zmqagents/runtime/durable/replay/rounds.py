"""Tracks the iterations of a loop that continues after a failed step, so that a retry can finish the failed item.

Steps with the same name are numbered in call order. If a loop catches a step's failure and skips the rest of that item,
the next item's steps get the skipped numbers. When a retry makes the failed step succeed, the rest of its item must not
get those steps' results. So each entry after a failure records its iteration, or *round*: the latest step with which
its task came back to a code position at which a step had failed. A position is the application's whole call stack, so
only a loop comes back to it. Positions are never stored, so a deploy may move the code.

Rounds matter only while a failed item is retried, and only for steps that the source code has inside the loop. All
other steps of one task are matched by name and number. If the source is missing, such a job becomes a dead letter.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias
from weakref import WeakKeyDictionary

from msgspec import Struct, field

from zmqagents.runtime.durable.core.entries import Entry, EntryKind, Round, label_of
from zmqagents.runtime.durable.core.matching import NameUse
from zmqagents.runtime.durable.core.warnings import Doubt
from zmqagents.runtime.durable.introspection import (
    Stack,
    acting_task,
    share_a_loop,
    stack_of,
)
from zmqagents.runtime.durable.replay.journal import Journal

_Position: TypeAlias = tuple[EntryKind, Stack]  # one line may submit a job and await it


class _Progress(Struct):
    """One task's position in its loop, tracked from the task's first failed step on."""

    failed_at: set[_Position] = field(default_factory=set)
    round: Round | None = None
    rerun_at: _Position | None = None
    """The code position of a failed step that has run again; None once the loop returns there for its next item."""
    rerun_index: int = 0
    """The journal index that separates the entries made before a failed step's retry from those made since."""
    since_rerun: list[Round] = field(default_factory=list)
    """The journal entries that the retried loop iteration has requested so far, starting with the retried step.

    An earlier attempt may have recorded any of them as the start of this iteration.
    """


def _key_of(entry: Entry) -> Round:
    return entry.kind, *entry.path[-1]


class Rounds:
    """Assigns journal entries to loop iterations, so that a retried iteration doesn't get a later one's results.

    ``names`` tells which entries this attempt has already matched to its steps.
    """

    def __init__(
        self,
        journal: Journal,
        owner: asyncio.Task[Any] | None,
        names: Mapping[tuple[EntryKind, str], NameUse],
        warn: Callable[[Doubt, str], None],
    ) -> None:
        self._journal = journal
        self._owner = owner
        self._names = names
        self._warn = warn
        self._progress: WeakKeyDictionary[asyncio.Task[Any], _Progress] = WeakKeyDictionary()
        self._counts: dict[tuple[EntryKind, str], dict[Round | None, list[int]]] = {}
        """A cache of the stored entries' occurrence numbers, keyed by (kind, name) and then by loop iteration."""
        self.passed_over: set[int] = set()
        """The indexes of the entries that a retried loop item has skipped, because they belong to a later item."""

    def note_failure(self, entry: Entry) -> None:
        """Record the code position at which the current task gets this step's exception."""
        self._progress_of_task().failed_at.add(self._position(entry))

    def note_beginning(self, entry: Entry, stored: Entry | None) -> None:
        """Tag a new entry with its loop iteration, and advance the current task's position in the loop."""
        progress, position = self._progress_of_task(), self._position(entry)
        entry.round = progress.round
        if stored is not None and self.is_of_later_item(stored):
            self._warn(Doubt.OUT_OF_PLACE, label_of(entry))
            stored.round = entry.round  # a later replay, which finds more entries, must not decide otherwise
            self._journal.amend(stored)
        if stored is not None and stored.is_rerun:
            self.note_rerun(entry, None if stored.released else stored)
            return
        # The loop is back at the retried step, so the failed item has caught up and the next one begins.
        if position == progress.rerun_at:
            progress.rerun_at = None
        if position in progress.failed_at:
            progress.round = _key_of(entry)
        if progress.rerun_at is not None:
            progress.since_rerun.append(_key_of(entry))

    def note_rerun(self, entry: Entry, outcome: Entry | None = None) -> None:
        """Record that a failed step runs again, so that the steps after it belong to the retried loop item.

        ``outcome`` is the step's new outcome, if an earlier attempt has already stored it.
        """
        progress = self._progress_of_task()
        progress.rerun_at = self._position(entry)
        progress.rerun_index = self._journal.loaded_count if outcome is None else outcome.index
        progress.failed_at.add(progress.rerun_at)
        progress.round = _key_of(entry)
        progress.since_rerun = [progress.round]

    def is_of_later_item(self, stored: Entry) -> bool:
        """Return whether a failed loop item is being retried, and the stored entry belongs to a later iteration."""
        return not self._has_reached(stored.round) and self._progress_of_task().rerun_at is not None

    def precedes_rerun(self, stored: Entry) -> bool:
        """Return whether a failed loop item is being retried, and the entry was stored before that retry."""
        progress = self._progress_of_task()
        return progress.rerun_at is not None and stored.index < progress.rerun_index

    def count_for(self, entry: Entry, name: str, stored: Mapping[int, Entry]) -> int:
        """Return which use of ``name``, counting from 0, a beginning step is, and thus which stored entry it gets.

        That is normally the next one, but a retried loop iteration skips the entries of later iterations.
        """
        use = self._names[entry.kind, name]
        following = stored.get(use.next_count)
        if following is None or not self.is_of_later_item(following):
            return use.next_count
        progress = self._progress_of_task()
        counts = self._counts_by_round(entry.kind, name, stored)
        own = [count for key in progress.since_rerun for count in counts.get(key, ()) if not use.is_claimed(count)]
        # A step after the loop has the last round too, and comes next if the loop breaks at its first success.
        is_in_loop = progress.rerun_at is not None and share_a_loop(progress.rerun_at[1], self._position(entry)[1])
        if not own and is_in_loop is None:  # it gets an unused count, and the job halts before anything new runs
            self._warn(Doubt.NO_SOURCE, label_of(following))
        elif not own and not is_in_loop:
            return use.next_count
        self.passed_over.add(following.index)
        return min(own) if own else use.unused_count(stored)

    def _counts_by_round(
        self, kind: EntryKind, name: str, stored: Mapping[int, Entry]
    ) -> dict[Round | None, list[int]]:
        counts = self._counts.get((kind, name))
        if counts is None:
            counts = self._counts[kind, name] = {}
            for count, one in stored.items():
                counts.setdefault(one.round, []).append(count)
        return counts

    def _has_reached(self, key: Round | None) -> bool:
        if key is None:
            return True
        kind, name, count = key
        child = self._journal.entries.find("job", ((name, 0),)) if kind == "result" else None
        if child is not None and child.released:  # another child takes its place, so nothing awaits it again
            return True
        use = self._names.get((kind, name))
        return use is not None and use.is_claimed(count)

    def _progress_of_task(self) -> _Progress:
        task = acting_task(self._owner)
        return _Progress() if task is None else self._progress.setdefault(task, _Progress())

    def _position(self, entry: Entry) -> _Position:
        return entry.kind, stack_of(acting_task(self._owner))
