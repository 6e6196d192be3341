"""Delivers the outcomes of steps and waits in journal order, so that a replay takes the same branches.

A handler with concurrent steps may branch on which step ends first, or on which steps end together. So every outcome
reaches the handler through an ``Order``, both in the first attempt and in a replay. Outcomes that were stored in one
write form a *batch*. The ``Order`` delivers one batch at a time, then pauses for some event loop iterations so that the
handler's asyncio tasks can react. These fields of an entry let a replay do the same:

``batch``
    The index of the first entry in the batch; None for that first entry itself.
``is_sequential``
    Only one task had run steps or waits, so delivery needs no pause. Most jobs take only this fast path.
``elapsed_ms``
    How long the attempt had run when the handler began or cancelled the step. A replay uses this to estimate how long
    the code outside steps will take, and as the longest that the handler's timeout can have been.
``overtakes``
    After a code change, the handler requested this entry but not some earlier entries. One replay has waited in vain
    for those requests, so later replays don't wait.
``outlasts_timeout``
    The handler's ``asyncio.wait`` or ``wait_for(shield(...))`` timed out while this step kept running. Such a timeout
    has no entry, so a replay withholds the step's outcome until the timeout has expired again.
``outlasts_cancellation``
    The handler cancelled this step, but its function caught that, and returned or raised something else. A replay calls
    no function, so it absorbs the cancellation itself.

Skipped entries keep their relative order if the handler requests them later: a deploy that adds a step before a race
must not change the race's winner. When a failed step runs again, its new outcome doesn't wait for the entries that
followed the failure, since the handler may never request those again.

A deterministic event loop like Temporal's is not an option, because handlers share the application's loop and
libraries. Nor can the pause last until all tasks are idle: detecting that needs the loop's private queue, and a busy
loop is never idle.

If the handler no longer asks for the next outcome, the replay pauses once, for up to ten seconds.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from msgspec import Struct

from zmqagents._tasks import try_set_result
from zmqagents.runtime.durable.core.entries import Entry, Path
from zmqagents.runtime.durable.introspection import TimedWait
from zmqagents.runtime.durable.replay.journal import Journal

SETTLE_TICKS = 16  # each level of gather, wait or wait_for passes an outcome on in two or three
PAUSE_S = 1.0  # the least that a replay waits for the handler to ask for the next entry, or to cancel it
MAX_PAUSE_S = 10.0  # the most that it waits to be asked; each further pause of an attempt is half as long
TIMEOUT_POLL_S = 0.02


class _Slot(Struct, eq=False):
    """The position of one step's or wait's outcome in the delivery queue."""

    entry: Entry
    position: int
    batch: int
    is_written: bool = True
    delivery: asyncio.Future[None] | None = None
    """The future that resolves when the outcome is delivered; None until the handler requests the outcome."""
    is_barrier: bool = False
    withheld_for: TimedWait | None = None

    @property
    def is_over(self) -> bool:
        """Whether the slot needs no further delivery: the handler has received the outcome or stopped awaiting it."""
        return self.delivery is not None and self.delivery.done()


class Order:
    """Delivers the outcomes of steps and waits in journal order, within one step or at the handler's top level.

    Args:
        owner: The asyncio task that runs that step or the handler.
        on_lost: Called if a journal write has failed permanently.
    """

    def __init__(
        self, journal: Journal, scope: Path, owner: asyncio.Task[Any] | None, on_lost: Callable[[], None]
    ) -> None:
        self._journal = journal
        self._owner = owner
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        stored = sorted(filter(_has_position, journal.entries.directly_in(scope)), key=lambda entry: entry.index)
        self._slots = [_Slot(entry, position, _batch_of(entry)) for position, entry in enumerate(stored)]
        self._unasked = {slot.entry.index: slot for slot in self._slots}
        self._stored_count = len(stored)
        self._cursor = 0
        self._overtaken_from: list[int] = []
        """The ascending positions of skipped outcomes, to rewind to if the handler asks for them later."""
        self._open_write = -1
        """The value of ``Journal.writes_begun`` when the last outcome was queued, which identifies its batch."""
        self._ticks = 0
        self._pause: asyncio.TimerHandle | None = None
        self._pauses = 0
        self._is_pause_over = False
        self._has_lost_timeout = False
        """Whether the handler has failed to cancel an entry again, so that its code must have changed."""
        self.is_sequential = True
        self.seen = -1
        """The highest journal index among the outcomes that the handler has received; -1 before the first outcome."""
        self.seen_ms = 0
        """The highest ``ended_ms`` among the outcomes that the handler has received; 0 before the first outcome."""

    @property
    def is_replaying(self) -> bool:
        """Whether stored outcomes are yet to be delivered."""
        return self._cursor < self._stored_count

    def undelivered_steps(self) -> list[Entry]:
        """Return the successful steps of earlier attempts that the handler has not reached in this attempt."""
        unasked = (slot.entry for slot in self._unasked.values())
        return [
            entry for entry in unasked if entry.kind == "step" and entry.outcome == "done" and not entry.is_optional
        ]

    @property
    def is_only_task(self) -> bool:
        """Whether the caller is the owner, and no other task has begun a step, a wait or a call."""
        return self.is_sequential and asyncio.current_task() is self._owner

    @property
    def is_pausing(self) -> bool:
        """Whether the next outcome is withheld while the handler gets time to ask for it or to cancel it."""
        return self._pause is not None and not self._is_pause_over

    def drop(self, entry: Entry) -> None:
        """Deliver a stored outcome to nobody, because its step runs again."""
        if (slot := self._unasked.pop(entry.index, None)) is not None:
            slot.delivery = self._loop.create_future()
            slot.delivery.set_result(None)
            self._settle()

    def timed_wait(self) -> TimedWait | None:
        """Return the timed asyncio wait that blocks the owner task, if other tasks have begun steps or waits."""
        return None if self.is_sequential else TimedWait.of(self._owner)

    def is_before(self, entry: Entry | None) -> bool:
        """Return whether a stored outcome before ``entry``, or any if that is None, is yet to be delivered."""
        return self.is_replaying and (entry is None or self._slots[self._cursor].entry.index < entry.index)

    def enter(self) -> None:
        """Note that the current task begins a step or wait. Once a spawned task does, deliveries need pauses."""
        if self.is_sequential and asyncio.current_task() is not self._owner:
            self.is_sequential = False
            # Undelivered outcomes now race with this task. A replay must let it get here before delivering them.
            for slot in self._slots[max(self._cursor, self._stored_count) :]:
                if slot.entry.is_sequential:
                    slot.entry.is_sequential = False
                    self._journal.amend(slot.entry)
        if not self.is_sequential:
            self._settle()

    async def replay(self, entry: Entry, may_absorb: Callable[[], bool] | None = None) -> None:
        """Wait until the handler may receive a stored outcome.

        If the handler cancelled it in an earlier attempt, it gets time to do so again before this returns. The wait
        goes on after a first cancellation if ``may_absorb`` then returns True.
        """
        slot = self._unasked.pop(entry.index, None)
        if slot is None:
            return
        # The handler requests a skipped outcome after all. Rewind, so that skipped outcomes keep their order.
        while self._overtaken_from and self._cursor > slot.position:
            self._cursor = self._overtaken_from.pop()
        is_next = slot.position == self._cursor and not self._ticks
        slot.delivery = self._loop.create_future()
        # A pause for this request may be running, and could end before the handler's timeout does.
        if entry.outcome == "abandoned" and slot.position == self._cursor:
            self._end_pause()
        if entry.outlasts_timeout:
            slot.withheld_for = self.timed_wait()
        # With a single task, both then and now, nothing can race: deliver without yielding to the event loop.
        cannot_race = self.is_sequential and entry.is_sequential and entry.outcome != "abandoned"
        if is_next and cannot_race:
            self._deliver([slot])
            return
        self._settle()
        await self._await_delivery(slot, may_absorb)

    def record(self, entry: Entry, body: bytes = b"", *, must_write: bool = True) -> Awaitable[None]:
        """Append a new outcome, and return an awaitable that resolves when the handler may receive it.

        Pass ``must_write=False`` if a replay could recompute the outcome. A single task then needn't await a write.
        """
        entry.is_sequential = self.is_sequential
        self._journal.append(entry, body)
        slot = self._add(entry)
        if must_write or not self.is_sequential:
            previous = self._slots[slot.position - 1]
            shares_write = slot.position > self._cursor and self._open_write == self._journal.writes_begun
            # Outcomes that share a write arrive together, so ``asyncio.wait`` must see them together in a replay too.
            if shares_write and not previous.is_barrier:
                slot.batch = entry.batch = previous.batch
            slot.is_written = False
            self._open_write = self._journal.writes_begun
            self._journal.write_soon(partial(self._written, slot), at_once=self.is_sequential)
        else:
            self._advance()
        return self._await_delivery(slot)

    async def barrier(self, wait: Entry | None) -> None:
        """Wait until all queued outcomes are delivered and reacted to, before checking whether ``wait`` can end."""
        slot = self._add(wait or Entry("sleep", (), 0))
        slot.is_barrier = True
        slot.batch = -1 - slot.position
        self._settle()
        await self._await_delivery(slot)

    def saw(self, entry: Entry) -> None:
        """Advance ``seen`` and ``seen_ms`` to an entry that the handler has received or cancelled."""
        if entry.effect:  # it had no index when the handler first received it
            return
        self.seen = max(self.seen, entry.index)
        self.seen_ms = max(self.seen_ms, entry.ended_ms)

    def close(self) -> None:
        """Unblock every task that awaits an outcome, because the enclosing step or the handler has ended."""
        self._end_pause()
        for slot in self._slots[min([self._cursor, *self._overtaken_from]) :]:
            try_set_result(slot.delivery, None)
        self._cursor = len(self._slots)
        self._overtaken_from.clear()
        self._unasked.clear()

    def detach(self) -> None:
        """Drop the ``on_lost`` callback, to break a reference cycle that would keep the attempt in memory."""
        self._on_lost = lambda: None

    def _add(self, entry: Entry) -> _Slot:
        slot = _Slot(entry, len(self._slots), entry.index, delivery=self._loop.create_future())
        self._slots.append(slot)
        return slot

    async def _await_delivery(self, slot: _Slot, may_absorb: Callable[[], bool] | None = None) -> None:
        try:
            if slot.delivery is not None:
                if may_absorb is None:
                    await slot.delivery
                else:
                    await _absorbing_cancellation(slot.delivery, may_absorb)
        except asyncio.CancelledError:
            if slot.entry.outcome == "abandoned":
                self.saw(slot.entry)
            self._end_pause()
            self._settle()
            raise

    def _written(self, slot: _Slot) -> None:
        if self._journal.is_lost:
            self._on_lost()
            return
        slot.is_written = True
        is_last = slot.position + 1 == len(self._slots)
        if is_last or self._slots[slot.position + 1].batch != slot.batch:  # else its batch is not complete yet
            self._advance()

    def _settle(self) -> None:
        """Delay the next delivery by ``SETTLE_TICKS`` loop iterations, so that the handler's tasks can react."""
        if not self._ticks:
            self._loop.call_soon(self._tick)
        self._ticks = SETTLE_TICKS

    def _tick(self) -> None:
        self._ticks -= 1
        if self._ticks:
            self._loop.call_soon(self._tick)
        else:
            self._advance()

    def _advance(self) -> None:
        """Deliver the next batch, if it is written and the handler awaits all of its outcomes."""
        slots = self._slots
        while not self._ticks and self._cursor < len(slots):
            head = slots[self._cursor]
            if head.is_over:
                self._cursor += 1
                continue
            if head is slots[-1] and head.position >= self._stored_count:  # the usual case: one new outcome
                if head.is_written:
                    self._deliver([head])
                return
            batch = [slot for slot in self._batch_at(head) if not slot.is_over]
            # Part of the batch is unrequested: either its task is slower this time, or a deploy has removed the step.
            if any(slot.delivery is None for slot in batch):
                if not self._overtake(head):
                    return
            elif head.entry.outcome == "abandoned" and not self._is_pause_over:
                # The handler cancelled this entry earlier, perhaps by a timeout. Give it as long to do so again.
                self._pause_for(self._time_to_cancel_s(head.entry) + PAUSE_S)
                return
            # The step originally lost to a timeout of ``asyncio.wait``. An instant replay would make it win.
            elif any(slot.withheld_for is not None and not slot.withheld_for.has_ended for slot in batch):
                self._end_pause()
                self._pause = self._loop.call_later(TIMEOUT_POLL_S, self._settle)
                return
            else:
                self._has_lost_timeout |= head.entry.outcome == "abandoned"
                if all(slot.is_written for slot in batch):
                    self._deliver(batch)
                return

    def _batch_at(self, head: _Slot) -> Iterator[_Slot]:
        position = head.position
        while position < len(self._slots) and self._slots[position].batch == head.batch:
            yield self._slots[position]
            position += 1

    def _overtake(self, head: _Slot) -> bool:
        """Skip to an outcome that the handler awaits. Return False if there is none, or slower tasks get time first."""
        later = (self._slots[position] for position in range(self._cursor, len(self._slots)))
        waiter = next((slot for slot in later if slot.delivery is not None and not slot.delivery.done()), None)
        if waiter is None:
            return False
        # The only task has skipped the step, so nobody is left to ask for it.
        is_skipped = self.is_sequential and head.entry.is_sequential
        may_overtake = is_skipped or waiter.entry.overtakes or self._is_pause_over or self._lacks_only_sequels(waiter)
        if not may_overtake:
            # Another task may still be on its way to the step. Halve each pause, or many removed steps stall the job.
            missing = next(slot.entry for slot in self._batch_at(head) if slot.delivery is None)
            self._pause_for(min(self._time_to_reach_s(missing) + PAUSE_S, MAX_PAUSE_S) / 2 ** min(self._pauses, 30))
            return False
        # Store that the pause was in vain, so that later replays don't repeat it.
        if self._is_pause_over and waiter.entry.path:
            self._pauses += 1
            waiter.entry.overtakes = True
            self._journal.amend(waiter.entry)
        self._end_pause()
        self._overtaken_from.append(self._cursor)
        self._cursor = waiter.position
        # If part of the waiter's own batch is unrequested too, the rest goes without it.
        if any(slot.delivery is None for slot in self._batch_at(waiter)):
            self._deliver([slot for slot in self._batch_at(waiter) if slot.delivery is not None and not slot.is_over])
        return True

    def _lacks_only_sequels(self, waiter: _Slot) -> bool:
        """Return whether a retried step's outcome waits only for entries that followed the step's original failure.

        The handler may never reach those again, so they can be skipped.
        """
        replaced = waiter.entry.replaces
        missing = (slot.entry for slot in self._slots[self._cursor : waiter.position] if slot.delivery is None)
        return replaced is not None and all(entry.seen and entry.seen[-1] >= replaced for entry in missing)

    def _deliver(self, batch: list[_Slot]) -> None:
        self._end_pause()
        for slot in batch:
            try_set_result(slot.delivery, None)
            if not slot.is_barrier:
                self.saw(slot.entry)
        self._cursor = batch[-1].position + 1
        # Tasks must react to this batch before the next arrives, or the loser of a race could appear to have tied.
        is_alone = self.is_sequential and batch[0].entry.is_sequential
        is_next_asked = self._cursor < len(self._slots) and self._slots[self._cursor].delivery is not None
        if not is_alone or is_next_asked:
            self._settle()

    def _time_to_reach_s(self, entry: Entry) -> float:
        """Estimate the seconds until the handler reaches ``entry``, based on the original attempt's timing."""
        elapsed_ms = self._journal.now_ms() - self._journal.job.started_ms
        return max(entry.elapsed_ms - elapsed_ms, 0) / 1_000

    def _time_to_cancel_s(self, entry: Entry) -> float:
        """Return how many seconds the handler may need to cancel ``entry`` again, now that it has requested it."""
        # If a deploy has removed many timeouts, their full waits must not add up.
        if self._has_lost_timeout:
            return self._time_to_reach_s(entry)
        # A slow replay may have started the timer only now, so the time that it has used doesn't count.
        return entry.elapsed_ms / 1_000

    def _pause_for(self, pause_s: float) -> None:
        if self._pause is None:
            self._pause = self._loop.call_later(pause_s, self._on_pause_over)

    def _on_pause_over(self) -> None:
        self._is_pause_over = True
        self._settle()  # on a busy loop, the handler's own timer may have fired just now

    def _end_pause(self) -> None:
        self._is_pause_over = False
        if self._pause is not None:
            self._pause.cancel()
            self._pause = None


async def _absorbing_cancellation(delivery: asyncio.Future[None], may_absorb: Callable[[], bool]) -> None:
    try:
        await asyncio.shield(delivery)  # a cancelled delivery would lose its position in the order
    except asyncio.CancelledError:
        if not may_absorb():
            delivery.cancel()
            raise
    await delivery


def _has_position(entry: Entry) -> bool:
    """Return whether a stored entry belongs in the queue of outcomes that a replay delivers in journal order."""
    return entry.has_ended and entry.is_ordered and (entry.kind not in ("job", "note") or entry.effect == "call")


def _batch_of(entry: Entry) -> int:
    return entry.index if entry.batch is None else entry.batch
