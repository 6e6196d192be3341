"""What makes a replay take the branches that earlier attempts took: the order of outcomes, and the identity of steps.

**Order.** A handler's tasks react to each other, so it matters which step ends first, and which end together. Every
outcome therefore reaches the handler through an ``Order``, in the first attempt as in a replay. It delivers one *batch*
at a time, in the order of the journal, and then lets the handler's tasks *settle* for some iterations of the event
loop. A batch is the outcomes that shared a write. Entries record what a replay needs in order to do the same:

``batch``
    The index of the first entry of its batch, if that is another one.
``is_sequential``
    No other task had taken part, so there is nothing to settle. Most jobs never pay for more than this.
``elapsed_ms``
    How long the attempt had run when it asked for the entry, or cancelled it. Code outside steps takes its time again.
``overtakes``
    Changed code asked for this entry and not for earlier ones. It has waited for them once, and need not again.
``outlasts_timeout``
    The handler's ``asyncio.wait``, or its ``wait_for`` around a shield, has timed out while this step ran on. That
    leaves no entry, so a replay withholds the outcome until it has timed out again.

Entries that were overtaken retain their order among themselves: a deploy that adds a step in front of a race must not
change its winner.

*Rejected:* a deterministic event loop, as Temporal has, because handlers run on the application's loop with its
libraries; and detecting that the tasks are idle, which needs the loop's private queue and never holds on a busy one.

**Identity.** A step is identified by its name, and the count of equal names within the enclosing step. Arguments can't
serve alone, since prompts contain timestamps; nor can the position among other names, since deploys reorder code. But
the count of a name that concurrent tasks share depends on their timing outside steps, so there the arguments decide.
So do they in a loop whose items come in another order, as those of a set do in another process.
"""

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
from types import CoroutineType, NoneType
from typing import Any, NamedTuple
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec
from autogen_core import AgentId, TopicId
from msgspec import Struct, field
from msgspec.structs import replace
from pydantic import BaseModel

from zmqagents.runtime.durable.execution.journal import Journal
from zmqagents.runtime.durable.store.journal_records import Entry, EntryKind, Path

logger = logging.getLogger("zmqagents")

# -- order ---------------------------------------------------------------------------------------------------------

SETTLE_TICKS = 16  # each level of gather, wait or wait_for passes an outcome on in two or three
PAUSE_S = 1.0  # the least that a replay waits for the handler to ask for the next entry, or to cancel it
MAX_PAUSE_S = 10.0  # the most that it waits to be asked; each further pause of an attempt is half as long
TIMEOUT_POLL_S = 0.02

_TIMED_WAITS = (asyncio.wait.__code__, asyncio.wait_for.__code__)


class TimedWait(NamedTuple):
    """A call of ``asyncio.wait`` or ``asyncio.wait_for`` that has a timeout."""

    call: CoroutineType[Any, Any, Any]
    timeout_s: float

    @classmethod
    def of(cls, task: asyncio.Task[Any] | None) -> TimedWait | None:
        """The one that the task is in, if any."""
        call: object = None if task is None else task.get_coro()
        while isinstance(call, CoroutineType) and call.cr_frame is not None:
            if call.cr_code in _TIMED_WAITS and (timeout_s := call.cr_frame.f_locals.get("timeout")) is not None:
                return cls(call, timeout_s)
            call = call.cr_await
        return None

    @property
    def has_ended(self) -> bool:
        """Whether the call has returned or raised."""
        return self.call.cr_frame is None


class _Slot(Struct, eq=False):
    """An outcome's place in the order."""

    entry: Entry
    position: int
    batch: int
    is_written: bool = True
    turn: asyncio.Future[None] | None = None
    """Set once the handler has asked for it."""
    is_barrier: bool = False
    withheld_for: TimedWait | None = None

    @property
    def is_over(self) -> bool:
        """Whether it was delivered, or the handler has cancelled it."""
        return self.turn is not None and self.turn.done()


class Order:
    """Delivers the outcomes of the steps and waits directly inside one step, or outside all steps.

    Args:
        owner: The task that runs the enclosing step, or the handler.
        on_lost: Called if a write has failed for good.
    """

    def __init__(
        self, journal: Journal, scope: Path, owner: asyncio.Task[Any] | None, on_lost: Callable[[], None]
    ) -> None:
        self._journal = journal
        self._owner = owner
        self._on_lost = on_lost
        self._loop = asyncio.get_running_loop()
        entries = (entry for counts in journal.names_in(scope).values() for entry in counts.values())
        stored = sorted(filter(_has_place, entries), key=lambda entry: entry.index)
        self._slots = [_Slot(entry, position, _batch_of(entry)) for position, entry in enumerate(stored)]
        self._unasked = {slot.entry.index: slot for slot in self._slots}
        self._stored_count = len(stored)
        self._cursor = 0
        self._overtaken_from: list[int] = []
        """The positions at which the cursor has jumped ahead, in ascending order."""
        self._open_write = -1
        """The number of the write that the latest batch waits for."""
        self._ticks = 0
        self._pause: asyncio.TimerHandle | None = None
        self._pauses = 0
        self._is_pause_over = False
        self.is_sequential = True
        self.seen = -1
        """The greatest index of an outcome that the handler has got."""

    @property
    def is_replaying(self) -> bool:
        """Whether stored outcomes are yet to be delivered."""
        return self._cursor < self._stored_count

    def undelivered_steps(self) -> list[Entry]:
        """The steps that have succeeded in an earlier attempt, and whose results this one has not waited for."""
        unasked = (slot.entry for slot in self._unasked.values())
        return [entry for entry in unasked if entry.kind == "step" and entry.outcome == "done"]

    def timed_wait(self) -> TimedWait | None:
        """What the owner is in while another task begins a step."""
        return None if self.is_sequential else TimedWait.of(self._owner)

    def is_before(self, entry: Entry | None) -> bool:
        """Whether a stored outcome is yet to be delivered; with ``entry``, one that precedes it."""
        return self.is_replaying and (entry is None or self._slots[self._cursor].entry.index < entry.index)

    def enter(self) -> None:
        """The current task begins a step or a wait."""
        if self.is_sequential and asyncio.current_task() is not self._owner:
            self.is_sequential = False
            # A replay must give this task the time to get here before it delivers those.
            for slot in self._slots[max(self._cursor, self._stored_count) :]:
                if slot.entry.is_sequential:
                    slot.entry.is_sequential = False
                    self._journal.amend(slot.entry)
        if not self.is_sequential:
            self._settle()

    async def replay(self, entry: Entry) -> None:
        """Wait for the turn of a stored outcome. That of an abandoned entry means that it was not cancelled again."""
        slot = self._unasked.pop(entry.index, None)
        if slot is None:
            return
        while self._overtaken_from and self._cursor > slot.position:
            self._cursor = self._overtaken_from.pop()
        is_next = slot.position == self._cursor and not self._ticks
        slot.turn = self._loop.create_future()
        if entry.outlasts_timeout:
            slot.withheld_for = self.timed_wait()
        if is_next and self.is_sequential and entry.is_sequential and entry.outcome != "abandoned":
            self._deliver([slot])
            return
        self._settle()
        await self._await_turn(slot)

    async def record(self, entry: Entry, body: bytes = b"", *, must_write: bool = True) -> None:
        """Append a new outcome, and wait until it is written and has its turn.

        An outcome that a replay would arrive at by itself needs no write of its own, unless tasks are racing.
        """
        entry.is_sequential = self.is_sequential
        self._journal.append(entry, body)
        slot = self._add(entry)
        if must_write or not self.is_sequential:
            previous = self._slots[slot.position - 1]
            shares_write = slot.position > self._cursor and self._open_write == self._journal.writes_begun
            if shares_write and not previous.is_barrier:
                slot.batch = entry.batch = previous.batch
            slot.is_written = False
            self._open_write = self._journal.writes_begun
            self._journal.write_soon(partial(self._written, slot), at_once=self.is_sequential)
        else:
            self._advance()
        await self._await_turn(slot)

    async def barrier(self, wait: Entry | None) -> None:
        """Wait until all outcomes so far are delivered, and the tasks have settled. ``wait`` is the one that asks."""
        slot = self._add(wait or Entry("sleep", (), 0))
        slot.is_barrier = True
        slot.batch = -1 - slot.position
        self._settle()
        await self._await_turn(slot)

    def saw(self, entry: Entry) -> None:
        """The handler has cancelled a step or a wait, which is an outcome too."""
        self.seen = max(self.seen, entry.index)

    def close(self) -> None:
        """The enclosing step or the handler has ended. The tasks that it has left behind get their outcomes."""
        self._end_pause()
        for slot in self._slots[min([self._cursor, *self._overtaken_from]) :]:
            if slot.turn is not None and not slot.turn.done():
                slot.turn.set_result(None)
        self._cursor = len(self._slots)
        self._overtaken_from.clear()
        self._unasked.clear()

    def detach(self) -> None:
        """Drop the callback, whose reference cycle would leave all of the attempt to the garbage collector."""
        self._on_lost = lambda: None

    def _add(self, entry: Entry) -> _Slot:
        slot = _Slot(entry, len(self._slots), entry.index, turn=self._loop.create_future())
        self._slots.append(slot)
        return slot

    async def _await_turn(self, slot: _Slot) -> None:
        try:
            if slot.turn is not None:
                await slot.turn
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
        """Deliver the next batch if the handler is ready for it."""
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
            if any(slot.turn is None for slot in batch):
                if not self._overtake(head):
                    return
            elif head.entry.outcome == "abandoned" and not self._is_pause_over:
                # A timeout in the handler may have cancelled it, and takes as long again.
                self._pause_for(self._time_to_reach_s(head.entry) + PAUSE_S)
                return
            elif any(slot.withheld_for is not None and not slot.withheld_for.has_ended for slot in batch):
                self._end_pause()
                self._pause = self._loop.call_later(TIMEOUT_POLL_S, self._settle)
                return
            else:
                if all(slot.is_written for slot in batch):
                    self._deliver(batch)
                return

    def _batch_at(self, head: _Slot) -> Iterator[_Slot]:
        position = head.position
        while position < len(self._slots) and self._slots[position].batch == head.batch:
            yield self._slots[position]
            position += 1

    def _overtake(self, head: _Slot) -> bool:
        """The next batch lacks a step. If something later waits, and has waited long enough, let that go first."""
        later = (self._slots[position] for position in range(self._cursor, len(self._slots)))
        waiter = next((slot for slot in later if slot.turn is not None and not slot.turn.done()), None)
        if waiter is None:
            return False
        # The only task has skipped the step, so nobody is left to ask for it.
        is_skipped = self.is_sequential and head.entry.is_sequential
        if not (is_skipped or waiter.entry.overtakes or self._is_pause_over):
            missing = next(slot.entry for slot in self._batch_at(head) if slot.turn is None)
            self._pause_for(min(self._time_to_reach_s(missing) + PAUSE_S, MAX_PAUSE_S) / 2 ** min(self._pauses, 30))
            return False
        if self._is_pause_over and waiter.entry.path:
            self._pauses += 1
            waiter.entry.overtakes = True
            self._journal.amend(waiter.entry)
        self._end_pause()
        self._overtaken_from.append(self._cursor)
        self._cursor = waiter.position
        for slot in list(self._batch_at(waiter)):
            if slot.turn is None:  # the rest of the batch goes without it
                self._deliver([one for one in self._batch_at(waiter) if one.turn is not None and not one.is_over])
                break
        return True

    def _deliver(self, batch: list[_Slot]) -> None:
        self._end_pause()
        for slot in batch:
            if slot.turn is not None:
                slot.turn.set_result(None)
            if not slot.is_barrier:
                self.saw(slot.entry)
        self._cursor = batch[-1].position + 1
        is_alone = self.is_sequential and batch[0].entry.is_sequential
        is_next_asked = self._cursor < len(self._slots) and self._slots[self._cursor].turn is not None
        if not is_alone or is_next_asked:
            self._settle()

    def _time_to_reach_s(self, entry: Entry) -> float:
        """The most that this attempt still needs, if it is no slower than the one that wrote the entry."""
        elapsed_ms = self._journal.now_ms() - self._journal.job.started_ms
        return max(entry.elapsed_ms - elapsed_ms, 0) / 1_000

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


def _has_place(entry: Entry) -> bool:
    return entry.has_ended and entry.is_ordered and entry.kind not in ("job", "note")


def _batch_of(entry: Entry) -> int:
    return entry.index if entry.batch is None else entry.batch


# -- identity ------------------------------------------------------------------------------------------------------

CLAIM_S = 0.5  # for the other tasks to find their own steps, before one with unknown arguments takes the next
MAX_DIGESTED = 256  # values in a step's arguments; the rest is ignored

_SCALARS = (str, bytes, int, float, NoneType, Enum, UUID, Decimal, dt.date, dt.time, dt.timedelta, PurePath)
_IDS = (AgentId, TopicId)
_PLAIN = frozenset([str, bytes, int, float, bool, NoneType])


class _Name(Struct):
    """How one attempt has used a name."""

    next_count: int = 0
    """The least count that has not been claimed."""
    claimed: set[int] = field(default_factory=set)
    """The greater ones that have."""
    task: asyncio.Task[Any] | None = None
    number: int = 0
    """The task of its latest use, and the number of that use among those of all names."""
    is_shared: bool = False
    has_waited: bool = False
    has_warned: bool = False
    is_reordered: bool = False
    """Whether a loop's item was found under another count. That proves that its arguments identify it."""
    guessed: set[bytes] = field(default_factory=set)
    """The digests of the entries that went to steps with other arguments."""
    unreserved: list[Entry] = field(default_factory=list)
    """Its steps that have begun since ``reserve_running``."""
    by_digest: dict[bytes, list[int]] | None = None
    """The counts of its stored entries, in descending order."""
    recurring: set[bytes] = field(default_factory=set)
    """The digests that several of them have."""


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
        return use is not None and (count < use.next_count or count in use.claimed)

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
        stored = self._journal.names_in(self._scope).get((entry.kind, name), {})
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
        use.claimed.add(count)
        while use.next_count in use.claimed:
            use.claimed.remove(use.next_count)
            use.next_count += 1
        entry.path = (*self._scope, (name, count))
        entry.is_shared = use.is_shared
        return stored.get(count)

    def reserve_running(self, ending: Entry) -> None:
        """Store the arguments of the other running steps with its name, so that a replay knows their counts."""
        use = self._names.get((ending.kind, ending.path[-1][0]))
        while use is not None and use.unreserved:
            other = use.unreserved.pop()
            if other is not ending and other.path and self._journal.find(other.kind, other.path) is None:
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
        while True:
            is_swapped = digest in use.guessed  # too late: another task has taken this one's entry
            following = stored.get(use.next_count)
            if not is_swapped and (following is None or following.digest in (b"", digest)):
                return use.next_count
            count = _equal_count(use, stored, digest)
            # Arguments that recur in a loop may be a list which its steps change, and which a replay leaves as it was.
            if count is not None and not (is_loop and digest in use.recurring):
                use.is_reordered = is_loop
                return count
            if use.is_reordered and not is_swapped and digest not in use.recurring:  # a new item
                return max([*stored, *use.claimed]) + 1
            if not use.is_shared or use.has_waited:
                break
            await asyncio.sleep(CLAIM_S)
            use.has_waited = True
        if (use.is_shared or is_swapped) and not use.has_warned:
            use.has_warned = True
            logger.warning(
                "%s: %s the step name %r with arguments that differ from the stored ones, so their results are matched"
                " by order and may be swapped. Put the item into the name",
                self._journal.job.label,
                "the items of a loop use" if is_loop else "concurrent tasks use",
                name,
            )
        if following is not None and not (is_loop and following.digest in use.recurring):
            use.guessed.add(following.digest)
        return use.next_count


def _may_be_older(task: asyncio.Task[Any], other: asyncio.Task[Any]) -> bool:
    """Whether the task was created before the other. Only the default names of tasks tell that."""
    number, other_number = (one.get_name().removeprefix("Task-") for one in (task, other))
    return not (number.isdecimal() and other_number.isdecimal()) or int(number) < int(other_number)


def _equal_count(use: _Name, stored: dict[int, Entry], digest: bytes) -> int | None:
    if use.by_digest is None:
        use.by_digest = {}
        for count in sorted(stored, reverse=True):
            use.by_digest.setdefault(stored[count].digest, []).append(count)
        use.recurring = {one for one, counts in use.by_digest.items() if len(counts) > 1}
    counts = use.by_digest.get(digest, [])
    while counts and (counts[-1] < use.next_count or counts[-1] in use.claimed):
        counts.pop()
    return counts[-1] if counts else None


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
