"""Tracks what a replay has yet to reach, for the rule that nothing new runs before it has caught up.

A replay must reach the finished steps, the waits, and what the handler has sent. It may skip these:

- An entry that followed a failure whose step runs again, since the handler may now take another branch. A job that has
  compensated for the failure has been stopped before that; see ``scopes.py``.
- A finished sleep, and whatever the handler has cancelled, since they had no effect.
- An entry that ``is_optional``: an added step, what a background task has sent, what has followed a failed call or
  submit that is made again, what has concerned a child that is replaced, or what an operator has waived.

With one task, a new step shows at once that the replay has taken another path. With several, it may be one that was cut
off, while a slower task is still on its way. So it waits for as long as the replay makes progress.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate

from zmqagents.runtime.durable.core.entries import UNDONE, Entry, EntryKind, Path
from zmqagents.runtime.durable.replay.journal import Journal
from zmqagents.runtime.durable.replay.order import MAX_PAUSE_S, Order
from zmqagents.runtime.schema import split_key

PATIENCE_S = 3.0  # for a task to reach the next stored entry, beyond the time that it first needed
TICK_S = 0.1  # patience is counted in ticks, so a blocked event loop doesn't use it up


class _Reruns:
    """The failures of one nesting level whose steps run again, or have done so."""

    def __init__(self, entries: Iterable[Entry]) -> None:
        spans = sorted(
            (entry.index if entry.replaces is None else entry.replaces, entry.reset_at or entry.index)
            for entry in entries
            if entry.is_rerun and not entry.effect
        )
        self.starts = [start for start, _ in spans]
        self.failures = set(self.starts)
        self._ends = list(accumulate((end for _, end in spans), max))

    def precede(self, entry: Entry) -> bool:
        """Return whether the entry began after such a failure, and before its step ran again."""
        count = bisect_right(self.starts, entry.seen[-1]) if entry.seen else 0
        return count > 0 and entry.index < self._ends[count - 1]


class Unreached:
    """The stored entries directly inside the step at ``scope``, or in the handler, that a replay must still reach."""

    def __init__(self, journal: Journal, scope: Path) -> None:
        self._journal = journal
        self._scope = scope
        entries = sorted(journal.entries.directly_in(scope), key=lambda entry: entry.index)
        self._reruns = _Reruns(entries)
        self._depth = len(scope) + 1
        self._missing: OrderedDict[tuple[EntryKind, Path], Entry] = OrderedDict()
        for entry in sorted(_required(journal, scope, entries), key=lambda entry: entry.index):
            if not self._reruns.precede(entry):
                kind = entry.kind if len(entry.path) == self._depth else "step"
                self._missing[kind, entry.path[: self._depth]] = entry
        outcomes = [entry for entry in entries if entry.outcome and entry.kind not in ("job", "note", "cancel")]
        self._unclaimed = {index for entry in outcomes for index in (entry.index, entry.replaces)}
        """The indexes of the outcomes that the handler has not asked for, and of the failures that they replace."""
        self.had_one_task = all(entry.is_sequential or entry.outcome == "abandoned" for entry in outcomes)
        self._renamed = {entry.renamed: entry for entry in entries if entry.renamed}
        self._unconfirmed: dict[int, tuple[Entry, str]] = {}
        """The entries whose outcomes new steps have got, by index, each with that step's name."""
        self._waived: set[int] = set()
        self.is_waived = False
        self._verdict: asyncio.Event | None = None
        """The event for which new work waits. It is set once the replay has caught up, or won't."""
        self._quiet_s = 0.0

    @property
    def first(self) -> Entry | None:
        """The earliest entry that the replay has yet to reach; None once it has caught up."""
        return next(iter(self._missing.values()), None)

    def reach(self, entry: Entry) -> None:
        """Note that the handler has asked for an entry, whether that is stored or new."""
        if entry.outcome:
            self._unclaimed.difference_update((entry.index, entry.replaces))
        self._quiet_s = 0
        # Only what the changed code skips is optional from now on.
        if entry.is_optional and entry.index in self._waived:
            self._waived.remove(entry.index)
            entry.is_optional = False
            self._journal.amend(entry)
        self.skip(entry)

    def skip(self, entry: Entry) -> None:
        """Let the replay catch up without reaching an entry."""
        self._missing.pop((entry.kind, entry.path), None)
        if self._verdict is not None and not self._missing:
            self._verdict.set()

    def is_catching_up(self, entry: Entry) -> bool:
        """Return whether the entry has directly followed a failure, and the item that failed may have more to do."""
        return self._reruns.precede(entry) and entry.seen[-1] in self._reruns.failures

    def lacks(self, entry: Entry) -> bool:
        """Return whether the replay must still reach this entry."""
        return (entry.kind, entry.path) in self._missing

    def awaits(self, index: int) -> bool:
        """Return whether the replay must still reach an entry up to this index."""
        return (missed := self.first) is not None and missed.index <= index

    def is_ahead(self, entry: Entry) -> bool:
        """Return whether the entry belongs to a later item of a batch than the failed one that is catching up."""
        return bool(self._reruns.starts) and self._reruns.precede(entry) and entry.seen[-1] in self._unclaimed

    # -- waiting -----------------------------------------------------------------------------------------------

    async def until_reached(self, order: Order, has_timers: Callable[[], object]) -> Entry | None:
        """Wait for the replay to catch up. If it won't, return the earliest entry that it has not reached."""
        missed = self.first
        if missed is None or self.is_waived:
            return missed
        if missed.is_sequential and len(missed.path) == self._depth and order.is_only_task:
            return missed
        if self._verdict is None or self._verdict.is_set():
            self._verdict = asyncio.Event()
            self._quiet_s = 0
            self._tick(self._verdict, order, has_timers)
        await self._verdict.wait()
        return self.first

    def _tick(self, verdict: asyncio.Event, order: Order, has_timers: Callable[[], object]) -> None:
        missed = self.first
        # The order holds outcomes back, as until a timeout of the handler has expired again.
        self._quiet_s = 0 if order.is_pausing else self._quiet_s + TICK_S
        # Its attempt may have spent that time in steps, which take none now. A task that sleeps needs all of it.
        needed_s = 0 if missed is None else missed.elapsed_ms / 1_000
        if self._quiet_s > MAX_PAUSE_S and not has_timers():
            needed_s = 0
        limit_s = needed_s + PATIENCE_S
        if missed is None or self._quiet_s > limit_s or self._journal.is_lost:
            verdict.set()
        else:
            asyncio.get_running_loop().call_later(TICK_S, self._tick, verdict, order, has_timers)

    # -- accepted differences ----------------------------------------------------------------------------------

    def waive(self) -> None:
        """Let this and later replays go on without what this one doesn't reach."""
        self.is_waived = True
        for entry in self._missing.values():
            if not entry.is_optional:
                entry.is_optional = True
                self._waived.add(entry.index)
                self._journal.amend(entry)

    def renamed_to(self, step: Entry) -> Entry | None:
        """Return the entry that an earlier attempt has given to this step, which has none of its own."""
        return self._renamed.get(step.name)

    def at_position_of(self, step: Entry) -> Entry | None:
        """Return the unreached step, call or event that began where this new step begins, preferably an equal one."""
        # An added step, which may have run since, takes up no position.
        steps = (entry for entry in self._journal.entries.directly_in(self._scope) if entry.kind == "step")
        added = {entry.index: entry.seen for entry in steps if entry.is_optional and entry.seen}
        positions = [step.seen]
        while positions[-1][-1] in added:
            positions.append(added.pop(positions[-1][-1]))
        beside = [
            entry
            for entry in self._missing.values()
            if entry.seen in positions and entry.has_ended and (entry.kind == "step" or entry.effect)
        ]
        return next((entry for entry in beside if entry.arguments == step.arguments), next(iter(beside), None))

    def rename(self, stored: Entry, step: Entry) -> None:
        """Give a new step the outcome of ``stored``. That is not stored until ``confirm``."""
        self._unconfirmed[stored.index] = stored, step.name

    def taker_of(self, stored: Entry) -> str:
        """Return the name of the step that has got this entry's outcome; empty if none has."""
        _, name = self._unconfirmed.get(stored.index, (stored, ""))
        return name

    def last_renaming(self) -> tuple[Entry, str] | None:
        """Return the latest entry that ``confirm`` has yet to store as renamed, with its new step's name."""
        return next(reversed(self._unconfirmed.values()), None)

    def confirm(self) -> None:
        """Store the renamings, since the replay has got past them without asking for the old names."""
        for stored, name in self._unconfirmed.values():
            stored.renamed = name
            self._journal.amend(stored)
        self._unconfirmed.clear()


def _required(journal: Journal, scope: Path, entries: list[Entry]) -> Iterator[Entry]:
    """Yield what a replay must reach among the entries of one level. Release 0.3.0 stored too little to tell."""
    # Without roles, a child's entry doesn't say whether a step has submitted it.
    knows_submitters = all(entry.role or not entry.outcome for entry in entries if entry.kind == "step")
    for entry in entries:
        if not entry.seen or entry.is_optional or entry.reset_at:
            continue
        if entry.kind == "job":
            is_named = split_key(entry.path[0][0])[2] not in journal.entries.tokens
            is_required = is_named and knows_submitters and not entry.submitted_in
        elif entry.kind == "result" and scope:  # a step that runs again may submit with a fresh ``job_id``
            is_required = False
        else:
            is_required = _has_acted(entry)
        if is_required:
            yield entry
    # An adapter names its steps by what a model has asked for, so an unfinished one need not come again.
    if not scope and not any(entry.is_marker for entry in entries):
        yield from _cut_off_steps(journal)


def _has_acted(entry: Entry) -> bool:
    if entry.kind == "step":
        has_called = not entry.outcome and bool(entry.calls)
        has_failed = entry.outcome == "failed" and bool(entry.arguments)
        return (entry.outcome == "done" and entry.is_ordered) or has_failed or has_called
    if entry.kind == "note":
        is_sent = entry.is_operation and not entry.is_set_aside and entry.outcome != "failed"
        return is_sent or entry.path == UNDONE or (bool(entry.effect) and entry.outcome != "abandoned")
    if entry.kind == "sleep":
        return not entry.outcome
    return entry.kind != "cancel" and entry.outcome != "abandoned"


def _cut_off_steps(journal: Journal) -> Iterator[Entry]:
    """Yield a finished inner step for each outermost one that was cut off, and so has no entry."""
    for path in journal.entries.enclosing_steps():
        if len(path) == 1 and journal.entries.find("step", path) is None:
            inner = next((entry for entry in journal.entries.directly_in(path) if entry.outcome == "done"), None)
            if inner is not None and inner.seen and not inner.is_optional:
                yield inner
