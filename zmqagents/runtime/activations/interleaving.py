"""Separates the changes of the handler that holds an agent's lock, the *holder*, from those of concurrent handlers.

An interleaved or re-entrant handler can respond before the holder commits. If the holder is then rolled back for a
retry or a replay, the other handler's changes must be kept. To find those changes, the agent's state is compared before
and after each *step* of the other handler: the code from one suspension to the next, during which nothing else runs. A
rollback applies the differences to the state that the agent had before the holder began.

The changes can't be separated if both handlers have changed the same value, or if a background task that either may
have started has changed the state. A holder that is a job then waits in memory instead of being suspended, and so needs
no rollback. ``rollback.py`` describes what happens to calls and reminders.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Generic, NamedTuple, TypeAlias, TypeVar, cast

from autogen_core import Agent

from zmqagents.errors import SerializationError, StoreError
from zmqagents.runtime.activations.persistence import state_of, state_version_of
from zmqagents.runtime.serialization.state import decode_state, encode_state

T = TypeVar("T")
EndStep: TypeAlias = Callable[[], object] | None
"""The callback to run when a coroutine next suspends or ends; None if nothing needs to observe that."""

MAX_STEPS = 32  # of one handler beside one holder, since each costs two snapshots; further ones count as a suspension
_MISSING: Any = object()


class _ConflictError(Exception):
    """Raised when two handlers' changes can't be separated, as when both have changed the same value."""


@dataclass(slots=True, eq=False)
class OtherHandler:
    """An interleaved or re-entrant handler, which runs without its agent's lock.

    It may begin before the handler that holds the lock, and end after it.
    """

    lineage: Collection[int] = ()
    """The ids of this handler's message and of the messages whose handlers await it, directly or indirectly."""
    has_begun: bool = False
    is_cut_off: bool = False
    has_left_no_changes: bool = False
    """Whether this handler has ended without changing the agent's state, so that a rollback can't affect its result.

    This is only determined while a call or a reminder holds the agent's lock. Otherwise the value stays False.
    """


class _Change(NamedTuple):
    author: OtherHandler | None
    """The concurrent handler that made the change, or None if the change can't be traced to a particular one."""
    before: bytes
    after: bytes


@dataclass(slots=True)
class _Observed:
    """What is known of one concurrent handler's state changes since another handler took the agent's lock."""

    steps: int = 0
    has_changes: bool = False
    is_in_doubt: bool = False
    """Whether there was a state change that either this handler or the lock's holder may have made."""


class OtherChanges:
    """Tracks concurrent handlers' state changes, so that they survive a rollback of the handler with the agent's lock.

    That handler is called the *holder*.

    Args:
        running: The agent's running handlers, except the holder. The caller keeps this collection up to date.
        read_base: Returns the state that the agent had before the holder began, or None if that state is unknown.
        position: Returns a number that changes whenever the holder's code runs, or None if there is no way to tell.
        contender_id: The id of the holder's message, if that is a call or a reminder. It is used to recognize the
            holder's nested calls to its own agent: cancelled ones are rolled back together with the holder.
    """

    def __init__(
        self,
        agent: Agent,
        running: Collection[OtherHandler],
        read_base: Callable[[], Awaitable[bytes | None]],
        position: Callable[[], int | None],
        contender_id: int | None,
    ) -> None:
        self._agent = agent
        self.running = running
        self._read_base = read_base
        self._position = position
        self._contender_id = contender_id
        self.has_warned = False
        self.start_from(None)

    def start_from(self, base: bytes | None) -> None:
        """Forget all tracked changes, and track new ones relative to the encoded state ``base`` (None if unknown).

        Called when a handler takes the agent's lock, and when it commits while holding the lock.
        """
        self.base = base
        """The encoded state that the agent had before its lock was last taken; None until it is known."""
        self.state: bytes | None = None
        """The state to roll back to: without the lock holder's changes, but with those of finished handlers.

        None if no concurrent handler has finished with changes.
        """
        self.is_mixed = False
        """Whether the changes of the concurrent handlers can't be separated from those of the lock's holder."""
        self._stays_mixed = False  # whether is_mixed is final; otherwise the end of a handler may clear it
        self._observed: dict[OtherHandler, _Observed] = {}
        self._holder_steps = 0  # since it last was the only handler
        self._settled: bytes | None = None  # the base with all changes that precede ``_changes``
        self._changes: deque[_Change] = deque()
        self._last = snapshot_of(self._agent) if self.running else None
        self._last_position = self._position()

    async def load_base(self) -> None:
        """Load ``base``, the state that the agent had before its lock was last taken, if not yet loaded.

        ``base`` stays None if the store fails or doesn't have that state.
        """
        if self.base is None:
            with suppress(StoreError):
                self.base = await self._read_base()

    def with_running(self) -> bytes | None:
        """Return the agent's encoded state as it would be without the changes of the handler that holds its lock.

        It includes the changes of all other handlers, finished or still running. Returns None if they have made none,
        or if the changes can't be separated.
        """
        with suppress(_ConflictError):
            return self._applied(self._settled, self._changes)
        return None

    # -- observing ---------------------------------------------------------------------------------------------

    def begin_holder_step(self) -> EndStep:
        """Snapshot the agent's state as the handler that holds its lock resumes.

        Returns a callback that takes a second snapshot, to be called when that handler next suspends. Changes between
        the two snapshots are then known to be that handler's. Returns None if this takes no snapshot, for example
        because no other handler is running.
        """
        self._holder_steps = self._holder_steps + 1 if self.running else 0
        skips_snapshots = not self.running or self._stays_mixed or self._holder_steps > MAX_STEPS
        if skips_snapshots:
            return None
        self._end_suspension()
        return self._compare

    def begin_step(self, handler: OtherHandler) -> EndStep:
        """Snapshot the agent's state as a concurrent handler starts or resumes, to detect what the handler changes.

        Returns a callback to run when the handler next suspends. Returns None, without taking a snapshot, if the
        handler has resumed too often (``MAX_STEPS``) or its changes can no longer be told apart from others.
        """
        observed = self._observed.setdefault(handler, _Observed())
        observed.steps += 1
        skips_snapshots = self._stays_mixed or observed.is_in_doubt or observed.steps > MAX_STEPS
        if skips_snapshots:
            return None
        self._end_suspension()
        return partial(self._end_step, handler)

    def _end_step(self, handler: OtherHandler) -> None:
        """Record the state changes that a handler has made between resuming and suspending again."""
        before, after = self._compare()
        observed = self._observed[handler]
        if before is None or after is None:
            observed.is_in_doubt = True
        elif before != after:
            observed.has_changes = True
            self._changes.append(_Change(handler, before, after))

    def _end_suspension(self) -> None:
        """Record any state change since the last snapshot, such as one by a background task while handlers waited.

        If the handler with the agent's lock hasn't run since that snapshot, the change is attributed to the other
        handlers, and survives a rollback. Otherwise the change is marked as having an unknown author.
        """
        position = self._last_position
        before, after = self._compare()
        suspended = [self._observed.setdefault(one, _Observed()) for one in self.running if one.has_begun]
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
        """Take a snapshot of the agent, and return the previous snapshot and the new one; None for one that failed."""
        before = self._last
        self._last = snapshot_of(self._agent)
        self._last_position = self._position()
        return before, self._last

    # -- separating --------------------------------------------------------------------------------------------

    async def prepare_end(self, handler: OtherHandler) -> None:
        """Do the asynchronous preparation for ``end``, after a concurrent handler has finished.

        This records the handler's last state changes. If the handler has changed anything, it also loads the state that
        a rollback would start from. Call ``end`` afterwards, even if this raises.
        """
        observed = self._observed.setdefault(handler, _Observed())
        has_unobserved_steps = observed.is_in_doubt or observed.steps > MAX_STEPS
        if has_unobserved_steps:
            self._end_suspension()
        if observed.has_changes:
            await self.load_base()

    def end(self, handler: OtherHandler) -> None:
        """Merge a finished concurrent handler's changes into the state that a rollback would restore.

        The caller must first remove the handler from ``running``.
        """
        observed = self._observed.pop(handler, _Observed())
        may_have_changes = self._stays_mixed or observed.has_changes or observed.is_in_doubt
        if not may_have_changes:
            # This isn't claimed beside a job, whose failure also discards the changes from before it took the lock.
            handler.has_left_no_changes = self._contender_id is not None
            return
        # The holder's retry repeats a nested call that was cut off, so that call's changes are rolled back too.
        is_part_of_holder = handler.is_cut_off and self._contender_id in handler.lineage
        if is_part_of_holder:
            self._changes = deque(change for change in self._changes if change.author is not handler)
        elif observed.is_in_doubt:
            self._stays_mixed = True
        self._separate()

    def _separate(self) -> None:
        """Recompute the state that a rollback would restore, by applying the finished handlers' changes in order.

        If the changes can't be merged, this sets ``is_mixed`` instead.
        """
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
            self.state = self._applied(self._settled, [one for one in self._changes if one.author not in self.running])
        except _ConflictError:  # with a handler that is still running, perhaps
            self.is_mixed = True

    def _applied(self, state: bytes | None, changes: Iterable[_Change]) -> bytes | None:
        """Return the encoded ``state`` with the changes applied. Raises _ConflictError if they can't be merged.

        If ``state`` is None, the changes are applied to ``self.base``. Without any changes, ``state`` is returned as it
        is, even if it is None.
        """
        for _, before, after in changes:
            earlier = state or self.base
            if earlier is None:
                raise _ConflictError
            try:
                merged = _merged(*map(decode_state, (earlier, before, after)))
                state = encode_state(merged, state_version_of(type(self._agent)))
            except SerializationError as error:
                raise _ConflictError from error
        return state


class Stepwise(Generic[T]):
    """An awaitable that wraps a coroutine, and calls ``begin_step`` each time the coroutine starts or resumes."""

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
        """The wrapped coroutine, for tools that follow a chain of awaits."""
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
    """Return the encoded state of an agent; None if ``save_state`` raises or suspends, as it may mid-handler."""
    return at_once(state_of(agent))


def at_once(saving: Coroutine[Any, Any, T]) -> T | None:
    """Run a coroutine synchronously and return its result; None if it raises or suspends."""
    try:
        saving.send(None)
    except StopIteration as finished:
        return cast("T", finished.value)
    except Exception:  # noqa: BLE001 - the holder's own commit reports it, if it lasts
        return None
    saving.close()
    return None


def _merged(base: Any, before: Any, after: Any) -> Any:
    """Return ``base`` with the change from ``before`` to ``after`` applied (a three-way merge).

    Raises _ConflictError.
    """
    if before == after:
        return base
    if base == before:
        return after
    # Both sides have changed this value. Dictionaries merge by key; lists and sets only if the change just adds items.
    if all(type(value) is dict for value in (base, before, after)):
        keys = {**base, **before, **after}
        merged = {key: _merged(*(one.get(key, _MISSING) for one in (base, before, after))) for key in keys}
        return {key: value for key, value in merged.items() if value is not _MISSING}
    if all(type(value) is list for value in (base, before, after)) and after[: len(before)] == before:
        return base + after[len(before) :]
    if all(type(value) is set for value in (base, before, after)) and after >= before:
        return base | (after - before)
    raise _ConflictError
