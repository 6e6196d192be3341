"""Tracks which handler made each state change, so that one handler can be rolled back alone.

The handler that holds an agent's lock is the *holder*. An interleaved or re-entrant handler runs without the lock, and
can respond before the holder commits. If the holder is then rolled back, the other handler's changes must be retained.

In this module, a *step* is not a job's step. It is the code that a handler runs between two pauses at an ``await``.
Nothing else runs during a step, so comparing the agent's state before and after the step reveals the handler's changes.
A rollback applies the other handler's changes to the state from before the holder began.

The changes can't be separated if both handlers have changed the same value. Nor can they if a background task of
unknown origin has changed the state. In these cases, a job avoids the rollback by waiting in memory instead of being
suspended. ``rollback.py`` describes what happens to calls and reminders.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeAlias, cast

from autogen_core import Agent

from zmqagents.errors import SerializationError, StoreError
from zmqagents.runtime.activations.persistence import encode_for, state_of
from zmqagents.runtime.serialization.state import decode_state

EndStep: TypeAlias = Callable[[], object] | None
"""An optional callback that ``Stepwise`` runs when its coroutine next pauses at an ``await`` or finishes."""

MAX_STEPS = 32  # of one handler beside one holder, since each costs two snapshots; further ones count as a suspension
_MISSING: Any = object()


class _ConflictError(Exception):
    """Raised when two handlers' changes can't be separated, as when both have changed the same value."""


@dataclass(slots=True, eq=False)
class OtherHandler:
    """An interleaved or re-entrant handler, which runs without the lock, and may precede or outlast its holder."""

    lineage: Collection[int] = ()
    """The message ids of this handler and of its direct and indirect callers."""
    is_repeated_by_retry: bool = False
    """Whether it is a call without an id of the application's, which would run again if its caller did."""
    has_begun: bool = False
    is_cut_off: bool = False
    has_left_no_changes: bool = False
    """Whether it ended without changing the state, so that no rollback affects its result.

    This is set only if the holder at that time is a call or a reminder.
    """


class _Change(NamedTuple):
    author: OtherHandler | None
    """The concurrent handler that made the change, or None if the change can't be traced to a particular one."""
    before: bytes
    after: bytes


@dataclass(slots=True)
class _Observed:
    """What is known of one other handler's changes since the holder took the lock."""

    steps: int = 0
    has_changes: bool = False
    is_in_doubt: bool = False
    """Whether a state change may be either this handler's or the holder's."""


class OtherChanges:
    """Tracks the state changes of handlers without the agent's lock, so that they survive the holder's rollback.

    Args:
        running: The agent's running handlers, except the holder. The caller keeps this collection up to date.
        read_base: Returns the state that the agent had before the holder began, or None if that state is unknown.
        position: Returns a number that changes whenever the holder's code runs, or None if there is no way to tell.
        ticket_id: The id of the holder's message, if that is a call or a reminder. It is used to recognize the
            holder's nested calls to its own agent: cancelled ones are rolled back together with the holder.
    """

    def __init__(
        self,
        agent: Agent,
        running: Collection[OtherHandler],
        read_base: Callable[[], Awaitable[bytes | None]],
        position: Callable[[], int | None],
        ticket_id: int | None,
    ) -> None:
        self._agent = agent
        self.running = running
        self._read_base = read_base
        self._position = position
        self._ticket_id = ticket_id
        self.has_warned = False
        self.keeps_nested = False
        """Whether a finished call of the holder to its own agent has left changes, which a retry would repeat."""
        self.is_holder_given_up: Callable[[], bool] = lambda: False
        """A function that returns whether the holder is a call whose caller has given up."""
        self.start_from(None)

    def start_from(self, base: bytes | None) -> None:
        """Restart tracking from the encoded state ``base``, whenever the holder takes the lock or commits."""
        self.base = base
        """The encoded state before the holder's uncommitted changes; None while it is unknown."""
        self.state: bytes | None = None
        """The state to roll back to: ``base`` plus the changes of finished handlers; None without such changes."""
        self.is_mixed = False
        """Whether the holder's changes can't be separated from the other handlers'."""
        self._stays_mixed = False  # whether is_mixed is final; otherwise the end of a handler may clear it
        self._observed: dict[OtherHandler, _Observed] = {}
        self._holder_steps = 0  # since it last was the only handler
        self._settled: bytes | None = None  # the base with all changes that precede ``_changes``
        self._changes: deque[_Change] = deque()
        self._last = snapshot_of(self._agent) if self.running else None
        self._last_position = self._position()

    async def load_base(self) -> None:
        """Load ``base`` from the store, unless it is set. It stays None if the store fails or lacks it."""
        if self.base is None:
            with suppress(StoreError):
                self.base = await self._read_base()

    def with_running(self) -> bytes | None:
        """Return ``state`` plus the changes of running handlers; None if there are none, or they are inseparable."""
        with suppress(_ConflictError):
            return self._applied(self._settled, self._changes)
        return None

    def rolls_back_with_holder(self, lineage: Collection[int]) -> bool:
        """Return whether a call with this lineage is part of a holder that is about to be rolled back."""
        return self._ticket_id in lineage and self.is_holder_given_up()

    # -- observing ---------------------------------------------------------------------------------------------

    def begin_holder_step(self) -> EndStep:
        """Snapshot the state before a step of the holder, and return the callback for the step's end.

        Returns None if no snapshot is taken, as when no other handler is running.
        """
        self._holder_steps = self._holder_steps + 1 if self.running else 0
        skips_snapshots = not self.running or self._stays_mixed or self._holder_steps > MAX_STEPS
        if skips_snapshots:
            return None
        self._end_suspension()
        return self._compare

    def begin_step(self, handler: OtherHandler) -> EndStep:
        """Snapshot the state before a step of another handler, and return the callback for the step's end.

        Returns None without a snapshot after ``MAX_STEPS``, or once the handler's changes are inseparable.
        """
        observed = self._observed.setdefault(handler, _Observed())
        observed.steps += 1
        skips_snapshots = self._stays_mixed or observed.is_in_doubt or observed.steps > MAX_STEPS
        if skips_snapshots:
            return None
        self._end_suspension()
        return partial(self._end_step, handler)

    def _end_step(self, handler: OtherHandler) -> None:
        """Record the state changes of the step that ``handler`` has just ended."""
        before, after = self._compare()
        observed = self._observed[handler]
        if before is None or after is None:
            observed.is_in_doubt = True
        elif before != after:
            observed.has_changes = True
            self._changes.append(_Change(handler, before, after))

    def _end_suspension(self) -> None:
        """Attribute any change that was made between steps, as by a background task.

        It counts as the paused handlers' change, unless the holder has run meanwhile. Then they are in doubt.
        """
        position = self._last_position
        before, after = self._compare()
        suspended = [self._observed.setdefault(other, _Observed()) for other in self.running if other.has_begun]
        has_nothing_to_attribute = not suspended or (before is not None and before == after)
        if has_nothing_to_attribute:
            return
        # If the holder's code has run since the last comparison, either side may have made the change.
        has_holder_paused = position is not None and position == self._last_position
        if has_holder_paused and before is not None and after is not None:
            self._changes.append(_Change(None, before, after))
            for observed in suspended:
                observed.has_changes = True
        else:
            for observed in suspended:
                observed.is_in_doubt = True

    def _compare(self) -> tuple[bytes | None, bytes | None]:
        """Take a snapshot, and return the previous and the new one. Each is None if it was skipped or failed."""
        before = self._last
        self._last = snapshot_of(self._agent)
        self._last_position = self._position()
        return before, self._last

    # -- separating --------------------------------------------------------------------------------------------

    async def prepare_end(self, handler: OtherHandler) -> None:
        """Find a finished handler's untracked changes, and load ``base`` if it has changed anything.

        Call the synchronous ``end`` afterwards, even if this raises.
        """
        observed = self._observed.setdefault(handler, _Observed())
        has_unobserved_steps = observed.is_in_doubt or observed.steps > MAX_STEPS
        if has_unobserved_steps:
            self._end_suspension()
        if observed.has_changes:
            await self.load_base()

    def end(self, handler: OtherHandler) -> None:
        """Merge a finished handler's changes into ``state``. The caller must first remove it from ``running``."""
        observed = self._observed.pop(handler, _Observed())
        may_have_changes = self._stays_mixed or observed.has_changes or observed.is_in_doubt
        if not may_have_changes:
            # This isn't claimed beside a job, whose failure also discards the changes from before it took the lock.
            handler.has_left_no_changes = self._ticket_id is not None
            return
        # The holder's retry repeats a nested call that was cut off, so that call's changes are rolled back too.
        is_part_of_holder = handler.is_cut_off and self._ticket_id in handler.lineage
        if is_part_of_holder:
            self._changes = deque(change for change in self._changes if change.author is not handler)
        else:
            self.keeps_nested |= handler.is_repeated_by_retry and self._ticket_id in handler.lineage
            self._stays_mixed |= observed.is_in_doubt
        self._separate()

    def _separate(self) -> None:
        """Recompute ``state``, or set ``is_mixed`` if the holder's changes can't be separated from the others'."""
        try:
            while self._changes and self._changes[0].author not in self.running:
                self._settled = self._applied(self._settled, [self._changes.popleft()])
        except _ConflictError:
            self._stays_mixed = True
        self.is_mixed = self._stays_mixed
        if self._stays_mixed:
            self._changes.clear()
            return
        try:
            self.state = self._applied(
                self._settled, [change for change in self._changes if change.author not in self.running]
            )
        except _ConflictError:  # with a handler that is still running, perhaps
            self.is_mixed = True

    def _applied(self, state: bytes | None, changes: Iterable[_Change]) -> bytes | None:
        """Return the encoded ``state`` with the changes applied. Raises _ConflictError if they can't be merged.

        If there are any changes, a ``state`` of None stands for ``base``.
        """
        for _, before, after in changes:
            earlier = state or self.base
            if earlier is None:
                raise _ConflictError
            try:
                merged = _merged(*map(decode_state, (earlier, before, after)))
                state = encode_for(self._agent, merged)
            except SerializationError as error:
                raise _ConflictError from error
        return state


class Stepwise[T]:
    """An awaitable that calls ``begin_step`` before each step of a coroutine, and any returned callback after it."""

    __slots__ = ("_begin_step", "_coroutine")

    def __init__(self, coroutine: Coroutine[Any, Any, T], begin_step: Callable[[], EndStep]) -> None:
        self._coroutine = coroutine
        self._begin_step = begin_step

    def __await__(self) -> Generator[Any, None, T]:
        """Return this object, which implements the generator protocol itself."""
        # A real generator would hide the wrapped coroutine from the inspector, which shows where handlers wait.
        return cast("Generator[Any, None, T]", self)

    @property
    def cr_await(self) -> Coroutine[Any, Any, T]:
        """The wrapped coroutine, by which debugging tools find where a task is waiting."""
        return self._coroutine

    def __next__(self) -> Any:
        return self.send(None)

    def send(self, value: Any) -> Any:
        """Resume the wrapped coroutine with a value, and return what it yields."""
        return self._step(self._coroutine.send, value)

    def throw(self, *exception: Any) -> Any:
        """Raise an exception in the wrapped coroutine, and return what it yields."""
        return self._step(self._coroutine.throw, *exception)

    def close(self) -> None:
        """Close the wrapped coroutine."""
        self._coroutine.close()

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        end_step = self._begin_step()
        try:
            return resume(*arguments)
        finally:
            if end_step is not None:
                end_step()


def snapshot_of(agent: Agent) -> bytes | None:
    """Return the agent's encoded state, without yielding to the event loop.

    Returns None if ``save_state`` raises or has to wait, as it may while a handler is unfinished.
    """
    return at_once(state_of(agent))


def at_once[T](saving: Coroutine[Any, Any, T]) -> T | None:
    """Run a coroutine synchronously. Returns None if it raises, or if it has to wait, which closes it."""
    try:
        saving.send(None)
    except StopIteration as finished:
        return cast("T", finished.value)
    except KeyboardInterrupt:
        raise
    except BaseException:  # noqa: BLE001 - the handler's own commit reports it, if it lasts
        return None
    saving.close()
    return None


def _merged(base: Any, before: Any, after: Any) -> Any:
    """Merge the change from ``before`` to ``after`` into ``base``, three-way. Raises _ConflictError."""
    if before == after:
        return base
    if base == before:
        return after
    # Both sides have changed this value. Dictionaries merge by key; lists and sets only if the change just adds items.
    if all(type(value) is dict for value in (base, before, after)):
        keys = {**base, **before, **after}
        merged = {key: _merged(*(side.get(key, _MISSING) for side in (base, before, after))) for key in keys}
        return {key: value for key, value in merged.items() if value is not _MISSING}
    if all(type(value) is list for value in (base, before, after)) and after[: len(before)] == before:
        return base + after[len(before) :]
    if all(type(value) is set for value in (base, before, after)) and after >= before:
        return base | (after - before)
    raise _ConflictError
