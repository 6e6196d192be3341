"""Keeps the states of agents in a store, so that an answered call is never forgotten.

A call is answered, and an event done, once the store has a *snapshot* of its agent that began after the handler had
ended. All handlers that end while a commit is under way share the next one (group commit), and a state that has not
changed is not written.

Each activation of an agent claims the agent's row, which gives the row a new version. The store refuses writes of older
versions (fencing). So when two processes believe that an agent is theirs, after a freeze or while a network is cut, the
later one goes on, and the other one's instance ends. An instance that the store has not confirmed for FRESH_S is
checked before it handles a message: a process that was frozen must not answer from memory that is out of date.

*Rejected:* writing each change by itself, which costs a flush of the disk for each call; leases, which make the agents
of a killed process wait until they expire.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, takewhile
from typing import Any, Protocol, TypeAlias

from autogen_core import Agent

from zmqagents._tasks import create_task, raise_if_interrupted
from zmqagents._text import abridged, printable
from zmqagents.errors import SerializationError, StateError, StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.serialization.state import decode_state, encode_state
from zmqagents.state.engine import RejectedError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import Transaction, Write
from zmqagents.state.store import Change, Row

logger = logging.getLogger("zmqagents")

SAVES = 256  # snapshots in one turn of the event loop: some milliseconds
_GROUP_BYTES = 64 << 10  # a larger state ends its group, which keeps SAVES states within one batch of the store
FRESH_S = 0.5  # a frozen process is replaced after 0.75 s at the earliest (setting zmtp_heartbeat_s)


@dataclass(slots=True)
class _Request:
    """What the next snapshot of an agent is taken for."""

    waiters: list[asyncio.Future[None]] = field(default_factory=list)
    """Handlers that answer once it is durable."""
    outcomes: dict[str, bytes] = field(default_factory=dict)
    """How calls ended that may come again; they are kept with the state."""
    writes: dict[str, Write] = field(default_factory=dict)
    """Records that change in the same transaction, by key."""

    def add(self, write: Write) -> None:
        """A second write of a record replaces the first, but keeps its condition and, by default, its body."""
        earlier, record = self.writes.get(write.key, write), write.record
        if record is not None and record.body is None and earlier.record is not None:
            record = record._replace(body=earlier.record.body)
        self.writes[write.key] = Write(write.key, earlier.expected, record)


@dataclass(slots=True, eq=False)
class Activation:
    """One instance of an agent, and its row in the store."""

    key: AgentKey
    agent: Agent
    version: int
    digest: int | None
    """Of the state in the store; None if there is none."""
    every_s: float
    """How long a change may wait to be written; 0 if answers wait for it instead."""
    checked_s: float
    """When the store last confirmed the version."""
    timer: asyncio.TimerHandle | None = None
    """Set while a change waits for ``every_s``."""
    request: _Request | None = None
    """Set if another snapshot is needed."""
    saving: _Request | None = None
    """Set while a snapshot is being taken or committed."""
    in_turn: bool = False
    """Whether a handler runs that has the agent to itself (``per_agent=1``). Snapshots wait for its end."""
    ended: str = ""
    """Why this instance must not be used any more."""
    replaced: bool = False
    """Whether that is because another process has the agent."""
    in_doubt: bool = False
    """Whether its last commit failed, but may have been applied."""
    unstorable: bool = False
    """Whether it ended because its state can't be serialized, or is too large."""


_Snapshot: TypeAlias = tuple[Activation, _Request, int, Transaction]  # the int is the digest of the state


class PendingWrites(Protocol):
    """Records that belong into an agent's next commit."""

    def writes_for(self, agent: AgentKey) -> list[Write]:
        """What the commit that is being sent has to include."""

    def committed(self, agent: AgentKey, keys: Iterable[str]) -> None:
        """A commit with these records has succeeded."""


class StateManager:
    """The agents of one process whose states are kept.

    ``ended`` is called with an activation that was replaced by another process's, or whose state could not be kept: its
    instance must not handle another message.
    """

    def __init__(self, store: GroupCommit, max_bytes: int, ended: Callable[[Activation], None]) -> None:
        """``max_bytes`` limits the size of a state."""
        self._store = store
        self._max_bytes = max_bytes
        self._ended = ended
        self._activations: dict[AgentKey, Activation] = {}
        self.get = self._activations.get
        """Returns the activation of an agent, or None."""
        self._changed: deque[Activation] = deque()
        self._snapshots: list[_Snapshot] = []
        self._is_closing = self._is_watching = self._is_starting = False
        self._workers: set[asyncio.Task[None]] = set()
        self._is_failing = False
        self.identity: str | None = None
        """The store's, while it is open."""
        self.outbox: PendingWrites | None = None
        self.all_hosts_read_chunks: Callable[[AgentKey], bool] = lambda _: False
        """Whether every process that may load this agent can read a state in chunks. The cluster knows."""

    # -- its life ----------------------------------------------------------------------------------------------

    async def open(self, cluster: str) -> None:
        """Connect to the store. Raises StoreError, also if it is read-only."""
        self.identity = await self._store.start(cluster)
        self._is_closing = False

    @property
    def is_open(self) -> bool:
        """Whether states are kept now."""
        return self.identity is not None

    async def close(self) -> None:
        """Write what has not been written yet, and end all activations; their instances stay as they are."""
        self._is_closing = True
        activations = list(self._activations.values())
        written = [self.commit(activation, at_once=True) for activation in activations]
        lost = [error for error in await asyncio.gather(*written, return_exceptions=True) if error is not None]
        if lost:
            text = "the last changes of %s agents were not written to the state store: %s"
            logger.error(text, f"{len(lost):,}", lost[0])
        self.identity = None
        for activation in activations:
            activation.ended = "the runtime has stopped"
            self._release(activation.key)
        self._activations.clear()
        await self._store.close()

    # -- activations -------------------------------------------------------------------------------------------

    async def activate(self, key: AgentKey, agent: Agent, every_s: float = 0.0, moved: bytes | None = None) -> None:
        """Restore the agent's state, and keep it from now on; ``every_s`` as in ``Activation``.

        ``moved`` is a state that came with the agent from another process, because that could not write it to the
        store. Raises StateError if the store is away, or what ``load_state`` raises.
        """
        now_s = asyncio.get_running_loop().time()
        if self._store.engine is not None:
            self._store.engine.hold(key, self._may_chunk)
        try:
            row = await self._claim(key)
            state = row.value if moved is None else moved
            if state is not None:
                await agent.load_state(_decoded(key, state))
        except BaseException:
            self._release(key)
            raise
        digest = None if row.value is None else hash(row.value)
        activation = self._activations[key] = Activation(key, agent, row.version, digest, every_s, now_s)
        if moved is not None:
            self.touch(activation)

    async def _claim(self, key: AgentKey) -> Row:
        try:
            [row] = await self._store.claim([key])
        except StoreError as error:
            self._warn_of_store(error)
            raise StateError(f"{key} can't be loaded, and its handler did not run: {error}", executed=False) from error
        return row

    def _may_chunk(self, key: AgentKey) -> bool:
        """A process that stops leaves its agents' states whole: an older release may take its place."""
        return not self._is_closing and self.all_hosts_read_chunks(key)

    def _release(self, key: AgentKey) -> None:
        if self._store.engine is not None:
            self._store.engine.release(key)

    def discard(self, activation: Activation, reason: str) -> None:
        """Drop the instance without saving it. The next message loads the last committed state."""
        self._end(activation, reason)

    def forget(self, key: AgentKey) -> None:
        """The agent's instance has gone from this process."""
        activation = self._activations.get(key)
        if activation is not None:
            self._end(activation, "the agent has left this process")

    async def delete(self, key: AgentKey) -> None:
        """Delete the agent's row. Raises StateError if the store is away."""
        try:
            await self._store.forget([key])
        except StoreError as error:
            raise StateError(f"deleting the state of {key} failed: {error}", committed=error.committed) from error

    def is_fresh(self, activation: Activation, at_s: float | None = None) -> bool:
        """Whether the store had confirmed within FRESH_S, now or at ``at_s``, that no other process has the agent."""
        return (asyncio.get_running_loop().time() if at_s is None else at_s) - activation.checked_s < FRESH_S

    async def check(self, activation: Activation) -> None:
        """Ask the store whether the activation is still the latest, unless it has said so within FRESH_S.

        If it isn't, ``activation.ended`` is set. Raises StateError if the store is away.
        """
        if self.is_fresh(activation):
            return
        now_s = asyncio.get_running_loop().time()
        try:
            [is_latest] = await self._store.commit([Change(activation.key, activation.version, None)])
        except StoreError as error:
            self._warn_of_store(error)
            text = f"{activation.key} can't be checked, and its handler did not run: {error}"
            raise StateError(text, executed=False) from error
        if is_latest:
            activation.checked_s = now_s
            self.used(activation)
        else:
            self._replaced(activation, None)

    def used(self, activation: Activation) -> None:
        """Put the activation behind all others in the order in which they leave memory."""
        if self._activations.get(activation.key) is activation:
            self._activations[activation.key] = self._activations.pop(activation.key)

    def idle(self, idle_s: float) -> Iterator[list[Activation]]:
        """The activations that have not been used for so long, the longest first, some at a time.

        Each must be ended, or ``used``, before the next ones are asked for.
        """
        until_s = asyncio.get_running_loop().time() - idle_s
        for _ in range(0, len(self._activations), SAVES):
            oldest = islice(self._activations.values(), SAVES)
            batch = list(takewhile(lambda activation: activation.checked_s <= until_s, oldest))
            if not batch:
                return
            yield batch

    # -- keeping -----------------------------------------------------------------------------------------------

    async def commit(
        self,
        activation: Activation,
        message_id: str | None = None,
        outcome: bytes = b"",
        *,
        at_once: bool = False,
        writes: Sequence[Write] = (),
    ) -> None:
        """Return once what the agent's handlers have left by now is durable. Raises StateError if it can't be.

        With ``message_id``, the outcome of that call is kept, too, and given to whoever sends it again. If the agent's
        changes may wait, this doesn't, unless ``at_once`` is set or there are ``writes``. Those share the state's
        transaction: if one of their conditions fails, nothing is committed and the activation ends.
        """
        if activation.ended:
            raise _not_committed(activation)
        if activation.every_s and not at_once and not writes:
            self.touch(activation)
            return
        request = self._request(activation)
        if message_id is not None:
            request.outcomes[message_id] = outcome
        for write in writes:
            request.add(write)
        if activation.in_turn:  # an interleaved or re-entrant handler, which that turn may be waiting for
            return
        kept: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        request.waiters.append(kept)
        await kept

    @staticmethod
    def is_committing(activation: Activation, message_id: str) -> bool:
        """Whether the outcome of that call is on its way to the store."""
        on_way = activation.request, activation.saving
        return any(request is not None and message_id in request.outcomes for request in on_way)

    def touch(self, activation: Activation) -> None:
        """Keep the agent's state soon: a handler has ended, and no answer waits for that."""
        if activation.ended or activation.timer is not None:
            return
        if activation.every_s:
            loop = asyncio.get_running_loop()
            activation.timer = loop.call_later(activation.every_s, self._is_due, activation)
        else:
            self._request(activation)

    async def settle(self, key: AgentKey) -> None:
        """Wait for a snapshot of the agent that is under way, so that it includes nothing of the next turn."""
        activation = self._activations.get(key)
        if activation is not None and (activation.request is not None or activation.saving is not None):
            with suppress(StateError):  # the activation has ended, and the turn loads the agent again
                await self.commit(activation, at_once=True)

    def end_turn(self, activation: Activation) -> None:
        """Take the snapshot that was requested while ``in_turn`` was set."""
        activation.in_turn = False
        if activation.request is not None:
            self._changed.append(activation)
            self._start_worker()

    def _is_due(self, activation: Activation) -> None:
        activation.timer = None
        if not activation.ended:
            self._request(activation)

    def _request(self, activation: Activation) -> _Request:
        request = activation.request
        if request is None:
            request = activation.request = _Request()
            if activation.saving is None:
                self._changed.append(activation)
                self._start_worker()
        return request

    def _start_worker(self) -> None:
        """Start a task that takes snapshots, unless one is about to."""
        if self._is_starting or not self._changed:
            return
        self._is_starting = True
        worker = create_task(self._work())
        self._workers.add(worker)
        worker.add_done_callback(self._workers.discard)

    async def _work(self) -> None:
        """Take the requested snapshots. The store commits them together, but each succeeds or fails alone."""
        self._is_starting = False
        for _ in range(SAVES):
            if not self._changed:
                break
            activation = self._changed.popleft()
            if (self._changed or self._snapshots) and not self._is_watching:
                self._is_watching = True
                asyncio.get_running_loop().call_soon(self._resume)
            await self._save(activation)
        self._flush()

    def _resume(self) -> None:
        """Go on with what a task has left: after SAVES, or because a save_state() waits for something."""
        self._is_watching = False
        self._flush()
        self._start_worker()

    async def _save(self, activation: Activation) -> None:
        """Take a snapshot. What handlers do from now on needs another one."""
        if activation.in_turn or activation.saving is not None:  # it is queued again afterwards
            return
        request, activation.request = activation.request, None
        if request is None or activation.ended:
            return
        activation.saving = request
        try:
            state = await state_of(activation.agent)
            if len(state) > self._max_bytes:
                raise SerializationError(f"it has {len(state):,} bytes, over max_message_bytes={self._max_bytes:,}")
        except BaseException as error:
            raise_if_interrupted(error)
            logger.exception("the state of %s can't be persisted", printable(activation.key))
            activation.unstorable = isinstance(error, SerializationError)
            self._end(activation, f"save_state() failed: {abridged(repr(error), 1_000)}", request)
            return
        self._add_snapshot(activation, request, state)

    def _add_snapshot(self, activation: Activation, request: _Request, state: bytes) -> None:
        if activation.ended:  # while save_state() waited
            self._end(activation, activation.ended, request)
            return
        digest, engine = hash(state), self._store.engine
        is_new = digest != activation.digest or (engine is not None and engine.needs_rewrite(activation.key))
        for write in self.outbox.writes_for(activation.key) if self.outbox is not None else ():
            request.add(write)
        if not (is_new or request.outcomes or request.writes):
            self._succeeded(activation, request)
            return
        change = Change(activation.key, activation.version, state if is_new else None, request.outcomes)
        self._snapshots.append((activation, request, digest, Transaction(tuple(request.writes.values()), (change,))))
        if len(state) > _GROUP_BYTES:
            self._flush()

    def _flush(self) -> None:
        snapshots, self._snapshots = self._snapshots, []
        if snapshots:
            self._commit(snapshots)

    def _commit(self, snapshots: list[_Snapshot]) -> None:
        try:
            result = self._store.submit([snapshot[-1] for snapshot in snapshots], divisible=len(snapshots) > 1)
        except StoreError as error:
            self._failed(snapshots, error)
        else:
            result.add_done_callback(partial(self._committed, snapshots, result.get_loop().time()))

    def _committed(self, snapshots: list[_Snapshot], sent_s: float, result: asyncio.Future[Sequence[bool]]) -> None:
        try:
            applied = result.result()
        except StoreError as error:
            self._failed(snapshots, error)
            return
        self._is_failing = False
        for (activation, request, digest, _), is_applied in zip(snapshots, applied, strict=True):
            if is_applied:
                if request.writes and self.outbox is not None:
                    self.outbox.committed(activation.key, request.writes)
                activation.digest = digest
                activation.checked_s = sent_s
                self.used(activation)
                self._succeeded(activation, request)
            else:
                self._replaced(activation, request)

    def _failed(self, snapshots: list[_Snapshot], error: StoreError) -> None:
        if isinstance(error, RejectedError) and len(snapshots) > 1:
            for snapshot in snapshots:
                self._commit([snapshot])
            return
        self._warn_of_store(error)
        for activation, request, _, _ in snapshots:
            activation.in_doubt = error.committed is None
            self._end(activation, str(error), request)

    def _succeeded(self, activation: Activation, request: _Request) -> None:
        activation.saving = None
        for waiter in request.waiters:
            if not waiter.done():
                waiter.set_result(None)
        if activation.request is not None and not activation.ended:
            self._changed.append(activation)
            self._start_worker()

    def _replaced(self, activation: Activation, request: _Request | None) -> None:
        activation.replaced = True
        # The store reports only that the version differs, not why.
        reason = "its stored state was forgotten or imported meanwhile, or another process has taken the agent over"
        self._end(activation, reason, request)

    def _end(self, activation: Activation, reason: str, request: _Request | None = None) -> None:
        """The instance must not be used any more; whoever waits for its state is told that it was not kept."""
        is_first = not activation.ended
        activation.ended = activation.ended or reason
        for one in (request, activation.request):
            for waiter in one.waiters if one is not None else ():
                if not waiter.done():
                    waiter.set_exception(_not_committed(activation))
        activation.request = None
        if is_first:
            if self._activations.get(activation.key) is activation:
                del self._activations[activation.key]
                self._release(activation.key)
            self._ended(activation)

    def _warn_of_store(self, error: StoreError) -> None:
        """Log the first failure; the next one only after the store has worked again."""
        if not self._is_failing:
            self._is_failing = True
            logger.error("the state store fails, and calls that need it end with StateError: %s", error)


def _not_committed(activation: Activation) -> StateError:
    result = "whether its state was committed is unknown" if activation.in_doubt else "its state was not committed"
    return StateError(
        f"the handler of {activation.key} ran, but {result}: {activation.ended}. The agent continues from the state"
        " in the store",
        executed=True,
        committed=None if activation.in_doubt else False,
    )


def _decoded(key: AgentKey, state: bytes) -> Any:
    try:
        return decode_state(state)
    except ValueError as error:
        raise SerializationError(f"the stored state of {key} can't be read, and is left as it is: {error}") from error


async def state_of(agent: Agent) -> bytes:
    """The agent's encoded state. Raises what ``save_state`` raises, or SerializationError."""
    return encode_state(await agent.save_state())
