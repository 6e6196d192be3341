"""Finds, commits and undoes the changes that one attempt makes to a persisted agent's state.

Changes are found by comparing snapshots of the state, key by key. A difference is ignored if another handler could have
caused it. ``step_changes.py`` decides what becomes of them.

While a step with ``commit=True`` runs, other writes of the journal and of the agent's state are blocked. The step's
entry and the new state are then stored in one transaction.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, NamedTuple, TypeAlias

from autogen_core import Agent

from zmqagents.errors import SerializationError, StateError
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.interleaving import EndStep, Stepwise, at_once, snapshot_of
from zmqagents.runtime.activations.persistence import present_state, state_of
from zmqagents.runtime.activations.rollback import changed_keys, members_of_state
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.serialization.state import decode_state
from zmqagents.state.records import Write

MAX_RESUMPTIONS = 16  # that are observed one by one, since each costs two snapshots
MAX_KEYS = 4  # that an error names

Changes: TypeAlias = dict[Any, tuple[bytes | None, bytes | None]]
"""The encoded (original, latest) values of each changed key of a state; None if the key was absent."""


def names_of(changes: Changes) -> str:
    """Return up to ``MAX_KEYS`` of the changed keys, separated by commas."""
    return ", ".join(map(repr, islice(changes, MAX_KEYS)))


def _changes_between(before: bytes, after: bytes) -> Changes:
    old, new = members_of_state(before), members_of_state(after)
    return {key: (old.get(key), new.get(key)) for key in old | new if old.get(key) != new.get(key)}


class _Snapshots:
    """Takes snapshots of an agent's state, reusing the last encoding if it is unchanged, which is much cheaper."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._encoded: bytes | None = None
        self._decoded: dict[str, Any] | None = None
        self.is_observable = True
        """Whether snapshots are possible: False once ``save_state`` has raised or had to wait."""

    def take(self) -> bytes | None:
        """Return the agent's encoded state, or None unless it ``is_observable``."""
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
    """Finds which keys of an agent's state a step or a replaying handler changes.

    ``is_undisturbed`` must return False if another task of the job may have changed the state too.
    """

    def __init__(self, activation: Activation, snapshots: _Snapshots, is_undisturbed: Callable[[], bool]) -> None:
        self._activation = activation
        self._snapshots = snapshots
        self._is_undisturbed = is_undisturbed
        self.last = self._snapshots.take()
        """The latest snapshot; None if there is none."""
        self._solitude = activation.solitude
        self._resumptions = 0
        self._is_running = False
        self._changes: Changes = {}

    @property
    def is_alone(self) -> bool:
        """Whether the watched code has had the agent's state to itself since the last snapshot."""
        is_only_handler = self._solitude is not None and self._solitude == self._activation.solitude
        return is_only_handler and self._is_undisturbed()

    def begin_resumption(self) -> EndStep:
        """Attribute changes to the resuming coroutine, and return the callback to call when it next yields.

        Snapshots are costly, so this returns None after ``MAX_RESUMPTIONS`` calls.
        """
        if self._resumptions >= MAX_RESUMPTIONS:
            return None
        if self._resumptions:
            self.compare()
        self._resumptions += 1
        self._is_running = True
        return self._end_resumption

    def _end_resumption(self) -> None:
        if self.last is not None:
            self.compare()
        self._is_running = False

    def compare(self) -> None:
        """Take a snapshot and note the changed keys, unless other code may have changed them."""
        before, is_own = self.last, self._is_running or self.is_alone
        self.skip()
        # A difference that another handler may have made is dropped, so that it can't stop the job.
        if is_own and before is not None and self.last not in (None, before):
            for key, (old, new) in _changes_between(before, self.last or b"").items():
                self._changes[key] = self._changes.get(key, (old,))[0], new

    def skip(self) -> None:
        """Take a new baseline snapshot, ignoring any changes since the last one."""
        self.last = self._snapshots.take()
        self._solitude = self._activation.solitude

    def close(self) -> Changes:
        """Stop watching, and return the changes."""
        self.compare()
        self._resumptions = MAX_RESUMPTIONS
        last, self.last = self.last, None
        changes = {key: (old, new) for key, (old, new) in self._changes.items() if old != new}
        if changes and last is not None and (again := self._snapshots.take()) not in (None, last):
            for key in _changes_between(last, again or b""):  # ``save_state`` computes it anew, as with the time
                changes.pop(key, None)
        return changes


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
    """Tracks and commits the changes that one job attempt makes to a persisted agent's state."""

    def __init__(
        self, states: StateManager, activation: Activation, *, is_exclusive: bool, is_interleaved: bool
    ) -> None:
        self._states = states
        self._activation = activation
        self._snapshots = _Snapshots(activation.agent)
        self.is_exclusive = is_exclusive
        self.may_commit = not is_interleaved
        """Whether steps may commit. They may not while another handler holds the lock, and has unfinished changes."""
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
        """Return whether the state is unreadable, or has changed other than through ``commit=True`` steps."""
        state = self._snapshots.take()
        return state is None or hash(state) != self._base

    def is_unchanged(self) -> bool:
        """Return whether the agent's state is known to equal its committed state."""
        others = self._activation.other_changes if self.is_exclusive else None
        if others is None or others.base is None:
            return not self.may_have_changed()
        return others.state is None and self._snapshots.take() == others.base

    def is_committed(self, state: bytes | None) -> bool:
        """Return whether a snapshot is known to have none of this attempt's uncommitted changes."""
        others = self._activation.other_changes if self.is_exclusive else None
        return state is not None and (hash(state) == self._base or (others is not None and state == others.base))

    def has_changed(self) -> bool:
        """Return whether the ended handler, rather than another one, is known to have changed the state."""
        was_alone = self._solitude is not None and self._solitude == self._activation.handlers_begun
        return was_alone and self.may_have_changed() and self._snapshots.is_observable

    def mark(self) -> None:
        """Take the baseline for ``changes_since_mark``, unless the handler holds the agent's lock."""
        # The changes of a handler that holds the lock are rolled back before a replay, so they can't be repeated.
        if not self.is_exclusive:
            self._mark = _Mark(self._snapshots.take(), self._activation.solitude, _set_at_next_yield())

    def changes_since_mark(self) -> Changes:
        """Return what the handler has changed since ``mark``. Call this as it ends."""
        mark, self._mark = self._mark, None
        # If another handler may have run since the mark, the changes can't be attributed to this one.
        if mark is None or (mark.has_yielded.is_set() and mark.solitude != self._activation.handlers_begun):
            return {}
        state = self._snapshots.take()
        return {} if mark.state is None or state in (None, mark.state) else _changes_between(mark.state, state or b"")

    async def undo(self, changes: Changes) -> None:
        """Give the changed keys their original values, unless other handlers have changed them since."""
        present = self._snapshots.take() if changes and not self._activation.ended else None
        if present is None:
            return
        members, state = members_of_state(present), decode_state(present)
        for key, (old, new) in changes.items():
            if members.get(key) == new and old is None:
                del state[key]
            elif members.get(key) == new and old is not None:
                state[key] = decode_state(old)["value"]
        try:
            await self._activation.agent.load_state(state)
        except Exception:  # noqa: BLE001 - the agent continues from the state in the store
            self._states.discard(self._activation, "the changes of a job that is replayed could not be undone")

    @contextmanager
    def still_running(self) -> Iterator[None]:
        """Count an ended handler as running, so that its unfinished steps' changes aren't attributed to another."""
        self._activation.handlers_running += 1
        try:
            yield
        finally:
            self._activation.handlers_running -= 1

    def watch_replay[T](self, handler: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Wrap a replaying handler to track its state changes until ``end_replay``."""
        watch = self.replay_watch = self.begin_watch(lambda: True)
        return Stepwise(handler, watch.begin_resumption)

    def end_replay(self) -> Changes:
        """Stop watching the replay, if that is watched, and return its changes."""
        watch, self.replay_watch = self.replay_watch, None
        return {} if watch is None else self.end_watch(watch)

    def begin_watch(self, is_undisturbed: Callable[[], bool]) -> ChangeWatch:
        """Start tracking changes to the agent's state, and return a watch to pass to ``end_watch``."""
        self._watches.append(ChangeWatch(self._activation, self._snapshots, is_undisturbed))
        return self._watches[-1]

    def end_watch(self, watch: ChangeWatch) -> Changes:
        """Stop a watch, and return the changes of the watched code."""
        self._watches.remove(watch)
        return watch.close()

    # -- steps that commit -----------------------------------------------------------------------------------------

    async def uncommitted_keys(self) -> list[str]:
        """Return the state keys with uncommitted changes, if this handler holds the lock. Raises StateError."""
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

    async def without_snapshots[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work`` with commits blocked, so that a handler's changes wait until its job is known to succeed."""
        await self._until_no_snapshot()
        with self._states.snapshots_held(self._activation):
            return await work()

    async def _save(self) -> bytes:
        try:
            return await state_of(self._activation.agent)
        except Exception as error:
            raise StateError(f"save_state() of {self._activation.key} failed: {error!r}") from error

    async def change[T](self, function: Callable[[], Any], encode: Callable[[Any], T]) -> tuple[Any, T, bytes]:
        """Call ``function`` to change the state, and return (its result, ``encode(result)``, the encoded state).

        Pass the state to ``commit`` before yielding to the event loop. The old state is restored if the function
        raises, or if its result or the new state can't be stored.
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
        self.note_commit(after, has_other_changes=hash(before) != self._base)
        return result, encoded, after

    async def snapshot_for_commit(self) -> bytes:
        """Return the present state. Pass it to ``commit`` before yielding to the event loop. Raises StateError."""
        await self._until_no_snapshot()
        with self._states.snapshots_held(self._activation):
            try:
                return await self._storable_state()
            except Exception as error:
                raise StateError(f"save_state() of {self._activation.key} failed: {error!r}") from error

    def note_commit(self, state: bytes, *, has_other_changes: bool) -> None:
        """Make a state that is about to be committed the one that a rollback returns to."""
        if not has_other_changes:
            self._base = hash(state)
        if self._activation.other_changes is not None:
            self._activation.other_changes.start_from(state)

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
        """Change the state with ``function`` and commit it, without a journal entry. Raises StateError."""
        await self._until_no_snapshot()
        _, _, state = await self.change(function, lambda _: None)
        await self.commit(state, ())

    def commit(self, state: bytes, writes: Sequence[Write]) -> asyncio.Future[None]:
        """Start storing the state and ``writes`` atomically. A failure deactivates the agent and raises StateError."""
        return self._states.commit_state(self._activation, state, writes)


def _call_synchronously(function: Callable[[], Any]) -> Any:
    result = function()
    if inspect.isawaitable(result):
        if inspect.iscoroutine(result):
            result.close()  # else a warning would follow the error
        raise TypeError("a step with commit=True needs a synchronous function: do what has to wait in another step")
    return result
