"""Events for persisted agents: each changes the state once, and they start in order, also when the store fails.

An agent commits a *receipt* for each event with the state that its handler has left. An event with a token may be
published again much later, so its receipt is a record that lasts ``event_retention_s``. Any other event is redelivered
only from its publisher's memory, and an outcome of the agent's row is enough.

An event that can't start at once waits in its agent's queue. One task for each queue activates the agent, looks up the
receipts of all that wait, and starts them in order. While the store is down it retries without limit; the events stay
unacknowledged, which slows their publishers. An event whose commit fails returns to its position in the queue. If only
this process has lost the store, the events follow their agent to another host.

A failed activation or a rejected commit is retried for some seconds, so a brief fault costs neither events nor order.
A stored event whose handler raises gets no receipt, so that it can run again, unless its changes can't be undone.
If it came from an outbox and is not retried, it gets a *failure receipt* once it is a dead letter. That skips what its
publisher sends again, as a job's replay does, but not an operator's retry.
"""

from __future__ import annotations

import asyncio
import hashlib
from bisect import insort
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from enum import Enum
from itertools import count, takewhile
from typing import NamedTuple, TypeAlias
from zlib import crc32

from autogen_core import Agent, MessageContext
from msgspec import Struct, field
from msgspec.structs import replace

from zmqagents._tasks import create_task, raise_if_interrupted, try_set_exception, try_set_result
from zmqagents.errors import StateError, StoreError
from zmqagents.protocol.wire.frames import Stamp
from zmqagents.protocol.wire.ids import AgentKey, is_stored
from zmqagents.runtime.activations.activation import Activation
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.persistence import state_of
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.cancel_scopes import shielded_from_scopes
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.dispatch.delivery import Outcome, Status, cause_of
from zmqagents.runtime.dispatch.failures import Action, Cause, History, Work, decide
from zmqagents.runtime.limits.pool import RedirectedError
from zmqagents.runtime.schema import RECEIPT, RECEIPTS
from zmqagents.state.records import StoredRecord, Transaction, Write

_Run: TypeAlias = Callable[[Agent], Awaitable[Outcome]]

FIRST_PAUSE_S = 0.05  # between two polls of an unavailable store; it doubles
MAX_PAUSE_S = 1.0
BATCH = 512  # receipts in one lookup
ALONE_AFTER = 3  # lost commits; then an event runs alone, since its neighbour may be what spoils the state
MAX_BACKOFF = 16  # times the duration of the handler
PATIENCE_S = 90.0  # for the handlers that a queue waits for, which may in turn wait for a later event
MAX_RETRYING = 256  # events that wait for the pause before a retry; more could fill their publishers' windows
BROKEN_S = 60.0  # after the last retry, the agent's events get one attempt each for this long
MAX_BROKEN = 10_000

OUTBOX = "#o"
"""The suffix of the token of an event that is stored with its publisher's state."""

_HANDLED = b"\x01"
_FAILED = "failed/"  # before the token in a failure receipt's key, so that a job's pin retains that receipt too


class EventIdentity(NamedTuple):
    """What all duplicates of an event have in common."""

    name: str
    is_token: bool
    is_first: bool
    """Whether no duplicate can have reached the agent yet."""
    is_unique: bool = True
    """Whether no other event has this name; False if it derives from a message id."""
    is_stored: bool = False
    is_from_outbox: bool = False
    """Whether it is as its publisher's outbox has sent it, and no retry."""


def identity_of(token: str | None, stamp: Stamp | None, context: MessageContext, *, is_first: bool) -> EventIdentity:
    """Return an event's best identity. ``is_first`` says that it was neither forwarded nor redelivered."""
    if token is not None:
        return EventIdentity(
            base_of(token),
            is_token=True,
            is_first=False,
            is_stored=is_stored(token),
            is_from_outbox=token.endswith(OUTBOX),
        )
    if stamp is not None:
        return EventIdentity(f"{stamp.node.hex()}:{stamp.number}", is_token=False, is_first=is_first)
    name = digest_of(context.message_id, str(context.topic_id), str(context.sender))
    return EventIdentity(name, is_token=False, is_first=is_first, is_unique=False)


def base_of(token: str) -> str:
    """Return a token without the suffix in which the copies of an event differ."""
    return token.partition("#")[0]


def digest_of(*fields: str | int | None, payload: bytes = b"") -> str:
    """Return the hash from which tokens and identities are derived."""
    digest = hashlib.blake2b(ascii(tuple(map(_plain, fields))).encode(), digest_size=16)
    digest.update(payload)
    return digest.hexdigest()


def _plain(value: str | int | None) -> str | int | None:
    """Convert from a subclass of ``str``, whose ``repr`` may differ. An enum stays: stored tokens depend on it."""
    if type(value) is str or not isinstance(value, str) or isinstance(value, Enum):
        return value
    return str.__str__(value)


class Receipts:
    """Writes and looks up receipts."""

    def __init__(self, states: StateManager, retention_s: float) -> None:
        self._states = states
        self._retention_ms = int(retention_s * 1_000)

    async def commit(self, activation: Activation, event: EventIdentity) -> None:
        """Commit the agent's state with a receipt. Raises StateError."""
        if self._is_record(event):
            await self._states.commit(activation, writes=[self._write(activation.key, event.name)])
        elif activation.every_s:  # it is redelivered only after a crash, which loses the receipt with its effect
            await self._states.commit(activation)
        else:
            await self._states.commit(activation, {event.name: _HANDLED})

    async def add_failure(self, agent: AgentKey, token: str, *, is_rolled_back: bool) -> None:
        """Store the failure receipt of an event that has become a dead letter, if the agent is persisted."""
        is_persisted = is_rolled_back or self._states.get(agent) is not None  # a rollback has ended its activation
        if self._states.has_records and is_persisted:
            with suppress(StoreError):  # then a duplicate runs, and the operator's retry still has only one effect
                await self._states.store.transact([Transaction([self._write(agent, _FAILED + base_of(token))])])

    def _write(self, agent: AgentKey, name: str) -> Write:
        key = RECEIPT.of(agent) + name
        due_ms = self._states.store.now_ms() + self._retention_ms
        return Write(key, None, StoredRecord(key, 1, RECEIPTS.name, due_ms, _HANDLED, b""))

    async def find(self, activation: Activation, events: Sequence[EventIdentity]) -> set[str]:
        """Return the names of the events that the agent has handled, or failed for good. Raises StoreError."""
        key = activation.key
        prefix = RECEIPT.of(activation.key)
        store = self._states.store
        records = [event.name for event in events if self._is_record(event)]
        records += [_FAILED + event.name for event in events if event.is_from_outbox and self._is_record(event)]
        outcomes = [event.name for event in events if not self._is_record(event)]
        # An agent that commits periodically may have the receipt only in memory so far.
        deferred = {name for name in records if activation.every_s and activation.has_uncommitted_record(prefix + name)}
        found: list[object] = []
        if records:
            found += await store.get_records([prefix + name for name in records])
        found += await store.outcomes([(key, name) for name in outcomes])
        receipts = zip(records + outcomes, found, strict=True)
        return deferred | {name.removeprefix(_FAILED) for name, receipt in receipts if receipt is not None}

    def _is_record(self, event: EventIdentity) -> bool:
        return event.is_token and self._states.has_records


class _Entry(Struct, eq=False):
    rank: int
    event: EventIdentity
    is_exclusive: bool
    lost_commits: int = 0
    takeovers: int = 0
    outages: int = 0
    activation: Activation | None = None
    has_failed: bool = False
    """Whether its handler has raised, and either was not rolled back or has taken a step."""
    duplicates: asyncio.Event | None = None
    """An asyncio event that is set when this entry ends, for duplicates that arrived meanwhile."""


class _EventQueue(Struct, eq=False):
    """The unfinished events of one agent."""

    entries: dict[str, _Entry] = field(default_factory=dict)
    waiting: list[tuple[_Entry, asyncio.Future[Agent | None]]] = field(default_factory=list)
    running: OrderedDict[_Entry, None] = field(default_factory=OrderedDict)
    calls: list[tuple[int, asyncio.Future[None]]] = field(default_factory=list)
    """Calls that came after waiting events, each with its rank."""
    task: asyncio.Task[None] | None = None
    stalled: bool = False
    failed_activations: int = 0
    outages: int = 0
    """The number of one event's commits that the store has failed; 0 once it accepts writes again."""
    pause_ms: int = 0
    """The pause before the next batch, which repeats an event whose commit was lost."""
    initial_digest: int | None = None
    """The digest of a state that is not in the store yet."""

    @property
    def must_wait(self) -> bool:
        """Whether the running events must end before others start: they will run again, or one has to run alone."""
        oldest = next(iter(self.running), None)
        if oldest is None:
            return False
        lost_commits = max(oldest.lost_commits, self.waiting[0][0].lost_commits if self.waiting else 0)
        return lost_commits >= ALONE_AFTER or (oldest.activation is not None and bool(oldest.activation.ended))

    def next_batch(self) -> list[tuple[_Entry, asyncio.Future[Agent | None]]]:
        """Return the waiting events before the first that has to run alone, or that one if it is next."""
        together = list(takewhile(lambda waiter: waiter[0].lost_commits < ALONE_AFTER, self.waiting[:BATCH]))
        return together or self.waiting[:1]


class Inbox:
    """The event queues of one process.

    ``may_retry`` says whether a queue may pause for a retry at present, and ``must_migrate`` whether an agent is
    leaving because this process alone has lost the store.
    """

    def __init__(
        self,
        catalog: Catalog,
        receipts: Receipts,
        *,
        may_retry: Callable[[], bool],
        must_migrate: Callable[[AgentKey], bool],
    ) -> None:
        self.may_retry = may_retry
        self._must_migrate = must_migrate
        self._retrying: set[_EventQueue] = set()
        self._broken_until_s: dict[AgentKey, float] = {}
        self._catalog = catalog
        self._receipts = receipts
        self._ranks = count()
        self._checking = asyncio.Lock()
        self._write_checks = 0
        self._is_writable = True
        self.queues: dict[AgentKey, _EventQueue] = {}

    async def handle(
        self, key: AgentKey, event: EventIdentity, run: _Run, *, redirectable: bool = True
    ) -> Outcome | None:
        """Return the result of ``run`` once the state is committed; None if the agent has handled the event before.

        Raises what creating the agent raises, or StateError if its state can't be saved although the store works.
        """
        # Earlier events may have been redirected. This one follows them, even if the store has just come back.
        if redirectable and self._must_migrate(key):
            raise RedirectedError
        while key in self.queues and (first := self.queues[key].entries.get(event.name)) is not None:
            if event.is_first and not event.is_unique:  # a different event that has the same message id
                event = event._replace(name=f"{event.name} {next(self._ranks)}")
            else:  # a duplicate: it waits for the original, and then finds its receipt
                event = event._replace(is_first=False)
                first.duplicates = first.duplicates or asyncio.Event()
                await first.duplicates.wait()
                if first.has_failed and event.is_from_outbox:  # the failure receipt is not stored yet
                    return None
        queue = self.queues.get(key) or self.queues.setdefault(key, _EventQueue())
        handler = running_handler()
        is_exclusive = handler is not None and handler.is_exclusive
        entry = queue.entries[event.name] = _Entry(next(self._ranks), event, is_exclusive)
        try:
            return await self._handle(key, queue, entry, run)
        finally:
            del queue.entries[event.name]
            queue.running.pop(entry, None)
            if entry.duplicates is not None:
                entry.duplicates.set()
            if not queue.entries:
                del self.queues[key]
                _release_calls(queue)
                if queue.task is not None:
                    queue.task.cancel()

    async def _handle(self, key: AgentKey, queue: _EventQueue, entry: _Entry, run: _Run) -> Outcome | None:
        # The usual case: there is no receipt to look up, and no earlier event to wait for.
        can_skip_queue = entry.event.is_first and queue.task is None and not queue.must_wait
        agent = self._catalog.ready(key) if can_skip_queue else None
        entry.activation = self._catalog.states.get(key)
        while (agent := agent or await self._wait(key, queue, entry)) is not None:
            activation = entry.activation
            queue.running[entry] = None
            started_s = asyncio.get_running_loop().time()
            digest = None
            if activation is not None:
                digest = activation.digest or queue.initial_digest
            result = await run(agent)
            if activation is None:
                return result
            if result.status is Status.RAISED and entry.event.is_stored:  # without a receipt, it can run again
                if self._roll_back(entry, activation):
                    entry.has_failed = _would_repeat_step()
                    return replace(result, rolled_back=True)
                entry.has_failed = True
                if digest is not None and digest == await _digest_of(activation.agent):
                    return result
            result = replace(result, committed=True)
            try:
                await shielded_from_scopes(self._receipts.commit(activation, entry.event))
            except StateError:
                if entry.has_failed and _would_repeat_step():  # its changes are lost with the commit
                    return replace(result, committed=False, rolled_back=True)
                if not await self._count_lost_commit(queue, entry, activation, started_s):
                    raise
                queue.running.pop(entry, None)
                agent = None
            else:
                return result
        return None

    async def _count_lost_commit(
        self, queue: _EventQueue, entry: _Entry, activation: Activation, started_s: float
    ) -> bool:
        """Count a failed commit, and return whether the event runs again."""
        entry.event = entry.event._replace(is_first=False)  # the commit may have been applied all the same
        if activation.replaced:
            entry.takeovers += 1
            await _back_off(activation, entry.takeovers, started_s)
            return True
        if activation.store_failed:  # ``_require_writable`` waits, for the whole queue
            entry.outages += 1
            queue.outages = max(queue.outages, entry.outages)
            return True
        decision = decide(Work.INBOX_EVENT, Cause.LOST_COMMIT, History(entry.lost_commits))
        entry.lost_commits += 1
        if not activation.unstorable:  # no pause helps a state that can't be serialized
            queue.pause_ms = max(queue.pause_ms, decision.pause_ms or 0)
        return decision.action is Action.RETRY

    def _roll_back(self, entry: _Entry, activation: Activation) -> bool:
        """Discard a failed handler's changes if possible, and return whether they are gone."""
        if activation.ended:
            return True
        # Reloading the agent would also lose the changes of concurrent handlers, and those that await a periodic
        # commit. A registered instance is the application's own object, and can't be replaced.
        if entry.is_exclusive and not activation.every_s and activation.key not in self._catalog.registered_instances:
            self._catalog.states.discard(activation, "an event has failed, and its changes were rolled back")
            return True
        return False

    def _wait(self, key: AgentKey, queue: _EventQueue, entry: _Entry) -> asyncio.Future[Agent | None]:
        started: asyncio.Future[Agent | None] = asyncio.get_running_loop().create_future()
        insort(queue.waiting, (entry, started), key=lambda waiter: waiter[0].rank)
        if queue.task is None:
            queue.task = create_task(self._serve(key, queue))
        return started

    def is_needed(self, key: AgentKey) -> bool:
        """Return whether the agent's events need ``handle``: it may be persisted, or earlier ones still wait."""
        return self._catalog.may_persist(key) or (key in self.queues and self.queues[key].task is not None)

    async def follow(self, key: AgentKey) -> None:
        """Let a call wait for the events that came before it, which may have caused it, unless they are stalled."""
        queue = self.queues.get(key)
        if queue is not None and queue.task is not None and not queue.stalled:
            queue.calls.append((next(self._ranks), asyncio.get_running_loop().create_future()))
            await queue.calls[-1][1]

    async def _serve(self, key: AgentKey, queue: _EventQueue) -> None:
        """Start batches until no event waits. This is the queue's task."""
        pause_s = FIRST_PAUSE_S
        while queue.waiting:
            await _wait_for_handlers(queue)
            if queue.pause_ms:
                await self._try_pause(queue, queue.pause_ms)
                queue.pause_ms = 0
            try:
                if queue.outages:
                    await self._require_writable(queue)
                await self._start_batch(key, queue)
            except BaseException as error:  # noqa: BLE001 - whatever the factory or load_state() raises
                raise_if_interrupted(error)
                if any(isinstance(cause, StoreError) and not cause.is_permanent for cause in (error, error.__cause__)):
                    await _stall(queue, pause_s)
                    pause_s = min(2 * pause_s, MAX_PAUSE_S)
                    if self._must_migrate(key):
                        _redirect(queue)
                elif not await self._pause_for_retry(key, queue, error):  # only the first event fails with it
                    _, started = queue.waiting.pop(0)
                    try_set_exception(started, error)
            await asyncio.sleep(0)  # the handlers start before anything can pass the queue
        queue.task = None
        queue.stalled = False
        _release_calls(queue)

    async def _require_writable(self, queue: _EventQueue) -> None:
        """Raise StoreError unless the store accepts writes, and back off after repeated outages.

        A full store still loads agents, so handlers would run in vain. It may also refuse only large writes.
        """
        await _stall(queue, 0)
        checks = self._write_checks
        async with self._checking:  # concurrent queues share one check
            if checks == self._write_checks:
                try:
                    await self._catalog.states.store.check_writable()
                except StoreError as error:  # a store that rejects the check is no longer in an outage
                    self._is_writable = error.is_permanent
                else:
                    self._is_writable = True
                self._write_checks += 1
        if not self._is_writable:
            raise StoreError("the store refuses writes")
        pause_ms = decide(Work.INBOX_EVENT, Cause.OUTAGE, History(queue.outages - 1)).pause_ms
        if pause_ms is not None:
            await _stall(queue, pause_ms / 1_000)
        queue.outages = 0

    async def _pause_for_retry(self, key: AgentKey, queue: _EventQueue, error: BaseException) -> bool:
        """Pause before retrying a failed activation. Returns False at once if it is not to be retried."""
        now_s = asyncio.get_running_loop().time()
        cause = cause_of(Status.NOT_ACTIVATED, error)
        decision = decide(Work.INBOX_EVENT, cause, History(queue.failed_activations))
        if decision.action is Action.FAIL:
            if cause is Cause.NOT_ACTIVATED:  # or each further event would hold the queue for all the retries again
                self._mark_broken(key, now_s)
            return False
        is_broken = now_s < self._broken_until_s.get(key, now_s)
        if is_broken or not await self._try_pause(queue, decision.pause_ms or 0):
            return False
        queue.failed_activations += 1
        return True

    async def _try_pause(self, queue: _EventQueue, pause_ms: int) -> bool:
        """Pause the queue. Returns False at once if ``may_retry`` forbids that, or too many events would wait."""
        if not self.may_retry() or sum(len(paused.waiting) for paused in (queue, *self._retrying)) > MAX_RETRYING:
            return False
        self._retrying.add(queue)
        try:
            await _stall(queue, pause_ms / 1_000)
        finally:
            self._retrying.remove(queue)
        return True

    def _mark_broken(self, key: AgentKey, now_s: float) -> None:
        if len(self._broken_until_s) >= MAX_BROKEN:
            self._broken_until_s.clear()
        self._broken_until_s[key] = now_s + BROKEN_S

    async def _start_batch(self, key: AgentKey, queue: _EventQueue) -> None:
        """Activate the agent, and start the first waiting events, except those that it has handled before."""
        agent, activation = await self._activate(key, queue)
        batch = queue.next_batch()
        possible_duplicates = [entry.event for entry, _ in batch if not entry.event.is_first]
        handled = set()
        if activation is not None:
            handled = await self._receipts.find(activation, possible_duplicates)
        queue.failed_activations = 0  # only now: a rejected lookup counts as one
        if self._broken_until_s:
            self._broken_until_s.pop(key, None)
        # During the lookup, the commit of a running event may have failed. That discards the instance, and returns the
        # event to the queue ahead of this batch. The caller then starts over.
        is_instance_gone = self._catalog.instances.get(key) is not agent
        is_head_changed = queue.waiting[: len(batch)] != batch
        if is_instance_gone or is_head_changed or queue.must_wait:
            return
        del queue.waiting[: len(batch)]
        queue.stalled = False
        for entry, started in batch:
            entry.activation = activation
            try_set_result(started, None if entry.event.name in handled else agent)
        _release_calls(queue, queue.waiting[0][0].rank if queue.waiting else None)

    async def _activate(self, key: AgentKey, queue: _EventQueue) -> tuple[Agent, Activation | None]:
        """Return the agent, and its activation if it is persisted. Raises what creating it raises."""
        before = self._catalog.states.get(key)
        agent = await self._catalog.get(key)
        activation = self._catalog.states.get(key)
        # A stored event that shares its agent can't be rolled back. It can run again only if it has left the
        # state unchanged, and a state that was never committed has no digest to compare with.
        lacks_digest = activation is not None and activation.digest is None
        if lacks_digest and any(entry.event.is_stored and not entry.is_exclusive for entry, _ in queue.waiting[:BATCH]):
            queue.initial_digest = await _digest_of(agent)
        if activation is not before:  # another process may have had the agent, and duplicates of these events
            for entry, _ in queue.waiting:
                if entry.event.is_unique:  # the receipt of any other may be that of a different event
                    entry.event = entry.event._replace(is_first=False)
        return agent, activation


def _would_repeat_step() -> bool:
    """Return whether another run of this task's handler would repeat one of its steps."""
    handler = running_handler()
    return handler is not None and handler.track_steps().reason_not_to_retry() != ""


async def _digest_of(agent: Agent) -> int | None:
    """Return the digest of the agent's present state; None if ``save_state`` fails, which its next commit reports."""
    with suppress(Exception):
        return hash(await state_of(agent))
    return None


async def _back_off(activation: Activation, takeovers: int, started_s: float) -> None:
    """Pause after another process has claimed the agent, or each would keep failing the other's commit."""
    took_s = max(asyncio.get_running_loop().time() - started_s, FIRST_PAUSE_S)
    jitter = crc32(str(activation.version).encode()) / (1 << 32)
    await asyncio.sleep(took_s * min(1 << takeovers, MAX_BACKOFF) * (1 + jitter) / 2)


async def _wait_for_handlers(queue: _EventQueue) -> None:
    for _ in range(int(PATIENCE_S / FIRST_PAUSE_S)):
        if not queue.must_wait:
            return
        await _stall(queue, FIRST_PAUSE_S)
    queue.running.clear()


async def _stall(queue: _EventQueue, pause_s: float) -> None:
    queue.stalled = True
    _release_calls(queue)
    await asyncio.sleep(pause_s)


def _redirect(queue: _EventQueue) -> None:
    waiting = queue.waiting
    queue.waiting = []
    for _, started in waiting:
        try_set_exception(started, RedirectedError())


def _release_calls(queue: _EventQueue, below_rank: int | None = None) -> None:
    while queue.calls and (below_rank is None or queue.calls[0][0] < below_rank):
        _, call = queue.calls.pop(0)
        try_set_result(call, None)
