"""Commits a persisted agent's state with a step, and detects state changes that a replay would lose or repeat.

With ``per_agent=1``, an unfinished attempt's changes are rolled back. A replay skips finished steps, so changes made
inside those steps are lost. Without ``per_agent=1``, the changes are committed, so a replay applies the changes made
outside steps a second time. Both problems are detected by comparing snapshots of the state. To avoid false warnings, a
difference is ignored if another handler could have caused it.

While a step with ``commit=True`` runs, other writes of the journal and of the agent's state are blocked. The step's
entry and the new state are then stored in one transaction.

Without ``per_agent=1``, a change in an ordinary step can be lost in a crash. With it, a change outside steps is undone
during a wait, and the replay then makes it on the newer state.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple, TypeVar

from autogen_core import Agent

from zmqagents.errors import SerializationError, StateError
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.interleaving import EndStep, Stepwise, at_once, snapshot_of
from zmqagents.runtime.activations.persistence import present_state, state_of
from zmqagents.runtime.activations.rollback import changed_keys, members_of_state
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.serialization.state import decode_state
from zmqagents.state.records import Write

T = TypeVar("T")

MAX_RESUMPTIONS = 16  # that are observed one by one, since each costs two snapshots
MAX_KEYS = 4  # that a warning names


class _Snapshots:
    """Takes snapshots of an agent's state during one attempt, reusing the last encoding if nothing has changed.

    Most steps leave the state alone, and comparing it is much cheaper than encoding it.
    """

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._encoded: bytes | None = None
        self._decoded: dict[str, Any] | None = None
        self.is_observable = True
        """Whether snapshots of the agent's state can be taken.

        Becomes False once the agent's ``save_state`` raises or has to wait. Either can happen while a handler is
        running.
        """

    def take(self) -> bytes | None:
        """Return an encoded snapshot of the agent's state.

        Returns None if the agent's ``save_state`` raises or has to wait. All later calls then return None too.
        """
        if not self.is_observable:
            return None
        with suppress(Exception):  # comparing arrays has no truth value
            if self._decoded is not None and at_once(self._agent.save_state()) == self._decoded:
                return self._encoded
        earlier, self._encoded, self._decoded = self._encoded, snapshot_of(self._agent), None
        if self._encoded is None:
            self.is_observable = False
        elif self._encoded == earlier:
            with suppress(SerializationError):
                self._decoded = decode_state(self._encoded)
        return self._encoded


class ChangeWatch:
    """Compares snapshots of an agent's state to find out which keys the watched code changes.

    The watched code is a step or a replaying handler. The callback ``is_undisturbed`` must return False if another
    asyncio task of the same job may have changed the state too.
    """

    def __init__(self, activation: Activation, snapshots: _Snapshots, is_undisturbed: Callable[[], bool]) -> None:
        self._activation = activation
        self._snapshots = snapshots
        self._is_undisturbed = is_undisturbed
        self._last = self._snapshots.take()
        self._solitude = activation.solitude
        self._resumptions = 0
        self._is_running = False
        self._changes: dict[Any, tuple[bytes | None, bytes | None]] = {}
        """Maps each state key that the watched code has changed to (original value, latest value).

        The values are encoded. None means that the key was absent.
        """

    @property
    def is_alone(self) -> bool:
        """Whether the watched code has had the agent's state to itself since the last snapshot.

        False if another handler, or another task of the same job, may have changed the state.
        """
        is_only_handler = self._solitude is not None and self._solitude == self._activation.solitude
        return is_only_handler and self._is_undisturbed()

    def begin_resumption(self) -> EndStep:
        """Start attributing state changes to the watched coroutine, which is about to resume.

        Returns a callback that ends the attribution. Call the callback when the coroutine next yields to the event
        loop.

        Snapshots are costly, so only the first ``MAX_RESUMPTIONS`` calls have an effect. Later calls return None.
        """
        if self._resumptions >= MAX_RESUMPTIONS:
            return None
        if self._resumptions:
            self.compare()
        self._resumptions += 1
        self._is_running = True
        return self._end_resumption

    def _end_resumption(self) -> None:
        if self._last is not None:
            self.compare()
        self._is_running = False

    def compare(self) -> None:
        """Take a new snapshot, and remember which state keys differ from the previous snapshot.

        The differences are ignored if another handler or task may have caused them.
        """
        before, is_own = self._last, self._is_running or self.is_alone
        self.skip()
        # A difference that another handler may have made is dropped, so that it can't cause a false warning.
        if is_own and before is not None and self._last not in (None, before):
            old, new = members_of_state(before), members_of_state(self._last or b"")
            for key in old | new:
                if old.get(key) != new.get(key):
                    self._changes[key] = self._changes.get(key, (old.get(key),))[0], new.get(key)

    def skip(self) -> None:
        """Take a new baseline snapshot, ignoring any changes since the last one."""
        self._last = self._snapshots.take()
        self._solitude = self._activation.solitude

    def close(self) -> str:
        """Stop watching, and return up to ``MAX_KEYS`` state keys whose values have changed, separated by commas."""
        self.compare()
        self._resumptions = MAX_RESUMPTIONS
        self._last = None
        return ", ".join([repr(key) for key, (old, new) in self._changes.items() if old != new][:MAX_KEYS])


class _Mark(NamedTuple):
    state: bytes | None
    solitude: int | None
    has_yielded: asyncio.Event


def _set_at_next_yield() -> asyncio.Event:
    """Return an event that is set once the calling task has yielded to the event loop."""
    event = asyncio.Event()
    asyncio.get_running_loop().call_soon(event.set)
    return event


class AgentState:
    """Tracks and commits the changes that one job attempt makes to a persisted agent's state.

    Create this object just before the job's handler runs.
    """

    def __init__(
        self, states: StateManager, activation: Activation, *, is_exclusive: bool, is_interleaved: bool
    ) -> None:
        self._states = states
        self._activation = activation
        self._snapshots = _Snapshots(activation.agent)
        self.is_exclusive = is_exclusive
        self.may_commit = not is_interleaved
        """Whether steps may commit the agent's state.

        False if the job runs while another handler holds the agent's lock. A commit would then include the other
        handler's unfinished changes.
        """
        self._watches: list[ChangeWatch] = []
        self.replay_watch: ChangeWatch | None = None
        self._base = activation.digest
        """The hash of the agent's committed state, which is the baseline for detecting uncommitted changes."""
        if not is_exclusive and not activation.was_saved:  # a state may change as it is loaded, or be new
            if activation.initial_digest is None:
                activation.initial_digest = hash(self._snapshots.take())
            self._base = activation.initial_digest
        is_base_exact = activation.is_stored or not activation.handlers_begun
        self._solitude = activation.solitude_of_next if is_base_exact else None
        self._mark: _Mark | None = None

    # -- changes ---------------------------------------------------------------------------------------------------

    def may_have_changed(self) -> bool:
        """Return whether the agent's state may have changed.

        Returns True if the state differs from the baseline. Also returns True if the state can't be read. The baseline
        is the committed state at the handler's start, plus the changes of its ``commit=True`` steps.
        """
        state = self._snapshots.take()
        return state is None or hash(state) != self._base

    def is_unchanged(self) -> bool:
        """Return whether the agent's state is known to equal its committed state.

        If True, neither a rollback nor a commit would have any effect.
        """
        others = self._activation.other_changes if self.is_exclusive else None
        if others is None or others.base is None:
            return not self.may_have_changed()
        return others.state is None and self._snapshots.take() == others.base

    def has_changed(self) -> bool:
        """Return whether the job's handler is known to have changed the agent's state.

        Returns False if another handler could have made the change. Call this after the job's handler has ended.
        """
        was_alone = self._solitude is not None and self._solitude == self._activation.handlers_begun
        return was_alone and self.may_have_changed() and self._snapshots.is_observable

    def mark(self) -> None:
        """Take a snapshot of the agent's state as the baseline for ``changes_since_mark``.

        Does nothing if the job's handler holds the agent's lock.
        """
        # The changes of a handler that holds the lock are rolled back before a replay, so they can't be repeated.
        if not self.is_exclusive:
            self._mark = _Mark(self._snapshots.take(), self._activation.solitude, _set_at_next_yield())

    def changes_since_mark(self) -> str:
        """Return the state keys that the handler has changed since the call to ``mark``.

        The keys are separated by commas. The string is empty if another handler may have run in the meantime. Call this
        as soon as the handler has ended.
        """
        mark, self._mark = self._mark, None
        # If another handler may have run since the mark, the changes can't be attributed to this one.
        if mark is None or (mark.has_yielded.is_set() and mark.solitude != self._activation.handlers_begun):
            return ""
        state = self._snapshots.take()
        return "" if state == mark.state else ", ".join((changed_keys(mark.state, state) or [])[:MAX_KEYS])

    @contextmanager
    def still_running(self) -> Iterator[None]:
        """Count the job's handler as still running during the ``with`` block.

        Use this when the handler has ended but some of its steps are unfinished. Otherwise the state changes of those
        steps could be attributed to another handler of the agent.
        """
        self._activation.handlers_running += 1
        try:
            yield
        finally:
            self._activation.handlers_running -= 1

    def watch_replay(self, handler: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Start tracking the changes that a replaying handler makes to the agent's state.

        Returns a wrapper, which the caller must await in place of ``handler``. Call ``end_replay`` to stop tracking.
        """
        watch = self.replay_watch = self.begin_watch(lambda: True)
        return Stepwise(handler, watch.begin_resumption)

    def end_replay(self) -> str:
        """Stop the tracking that ``watch_replay`` started, once the replay has caught up with the journal.

        Returns the keys of the agent's state that the handler changed during the replay, separated by commas.
        """
        watch, self.replay_watch = self.replay_watch, None
        return "" if watch is None else self.end_watch(watch)

    def begin_watch(self, is_undisturbed: Callable[[], bool]) -> ChangeWatch:
        """Start tracking changes to the agent's state, and return a watch to pass to ``end_watch``.

        The callback ``is_undisturbed`` must return False if another asyncio task of the job may have changed the state.
        """
        self._watches.append(ChangeWatch(self._activation, self._snapshots, is_undisturbed))
        return self._watches[-1]

    def end_watch(self, watch: ChangeWatch) -> str:
        """Stop a watch, and return the comma-separated state keys that the watched code changed."""
        self._watches.remove(watch)
        return watch.close()

    # -- steps that commit -----------------------------------------------------------------------------------------

    async def uncommitted_keys(self) -> list[str]:
        """Return the keys of the agent's state that this handler has changed and not yet committed.

        The list is empty unless the handler holds the agent's lock. Waits first for any save in progress. Raises
        StateError if the current or the committed state can't be read.
        """
        activation = self._activation
        await self._until_no_snapshot()
        others = activation.other_changes
        if not self.is_exclusive or others is None:
            return []
        if others.base is None:
            # If no other handler has interleaved, an equal hash saves reading the committed state from the store.
            is_undisturbed = others.state is None and not others.running
            if is_undisturbed and hash(await self._save()) == activation.digest:
                return []
            await others.load_base()
        present = await self._save()
        keys = changed_keys(others.with_running() or others.state or others.base, present)
        if keys is None:
            raise StateError(f"the committed state of {activation.key} can't be read")
        return keys

    async def _until_no_snapshot(self) -> None:
        while self._activation.saving is not None and not self._activation.ended:
            await self._states.wait_for_snapshot(self._activation)

    async def without_snapshots(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work``, and block all commits of the agent's state until ``work`` ends.

        Returns the result of ``work``. This is used after a job's handler returns: the handler's changes must not be
        committed until the job is known to succeed.
        """
        await self._until_no_snapshot()
        with self._states.snapshots_held(self._activation):
            return await work()

    async def _save(self) -> bytes:
        try:
            return await state_of(self._activation.agent)
        except Exception as error:
            raise StateError(f"save_state() of {self._activation.key} failed: {error!r}") from error

    async def change(self, function: Callable[[], Any], encode: Callable[[Any], T]) -> tuple[Any, T, bytes]:
        """Call ``function`` to change the agent's state in memory.

        Returns (the function's result, ``encode(result)``, the encoded new state). The caller must pass the new state
        to ``commit`` before yielding to the event loop.

        If the function raises, the previous state is restored. The same happens if the result or the new state is
        unserializable or too large.
        """
        activation = self._activation
        solitude, has_waited = activation.solitude, _set_at_next_yield()
        with self._states.snapshots_held(activation):
            before = await state_of(activation.agent)
            for watch in self._watches:
                watch.compare()
            try:
                result = _call_synchronously(function)
                encoded, after = encode(result), await self._storable_state()
            except BaseException:
                await self._restore(before)
                # Another handler may have made a change while save_state or load_state waited. It must not respond.
                may_have_interleaved = has_waited.is_set() and (solitude is None or solitude != activation.solitude)
                if may_have_interleaved:
                    self._states.discard(activation, "undoing a step that failed may have undone other changes")
                raise
            finally:
                for watch in self._watches:
                    watch.skip()
        if hash(before) == self._base:
            self._base = hash(after)
        if activation.other_changes is not None:
            activation.other_changes.start_from(after)
        return result, encoded, after

    async def _storable_state(self) -> bytes:
        state = await state_of(self._activation.agent)
        if len(state) > self._states.max_bytes:
            raise SerializationError(f"the state would have {len(state):,} bytes, which is over max_message_bytes")
        return state

    async def _restore(self, state: bytes) -> None:
        activation, agent = self._activation, self._activation.agent
        try:
            if snapshot_of(agent) != state:
                await agent.load_state(await present_state(activation.key, type(agent), state))
        except BaseException:
            self._states.discard(activation, "the changes of a step that failed could not be undone")
            raise

    async def commit_change(self, function: Callable[[], None]) -> None:
        """Call ``function`` to change the agent's state, and commit the new state.

        Nothing is added to the job's journal. Raises StateError if the commit fails.
        """
        await self._until_no_snapshot()
        _, _, state = await self.change(function, lambda _: None)
        await self.commit(state, ())

    def commit(self, state: bytes, writes: Sequence[Write]) -> asyncio.Future[None]:
        """Start storing the agent's state and ``writes`` in one transaction.

        If the transaction fails, the agent is deactivated and the returned future raises StateError.
        """
        return self._states.commit_state(self._activation, state, writes)


def _call_synchronously(function: Callable[[], Any]) -> Any:
    result = function()
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()  # else a warning would follow the error
        raise TypeError("a step with commit=True needs a synchronous function: do what has to wait in another step")
    return result
