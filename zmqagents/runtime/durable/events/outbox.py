"""The events that this process is delivering and that must outlive it, each with a record for each recipient.

They travel as any event does. The record is a fallback: it names this process as its ``runner``, which *holds* it, and
is deleted when the recipient has finished. If the holder is lost, or *releases* the record, ``EventRelay`` takes over.

Writes have no conditions, so they can't fail an agent's commit. A late one may restore a record that nobody holds any
more. ``holders.py`` releases that, and a copy is delivered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial
from types import NoneType

from autogen_core.exceptions import UndeliverableException
from msgspec import DecodeError, Struct
from msgspec.structs import replace

from zmqagents.driver import Driver
from zmqagents.errors import MessageTooLargeError, SerializationError, StateError, StoreError, ZmqAgentsError
from zmqagents.protocol.agents.event_order import MAX_CRASHES, MAX_REPORTED_LOSSES, POISON
from zmqagents.protocol.causality.ancestry import DETACHED
from zmqagents.protocol.wire.frames import Event, Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.protocol.wire.records import STORES_EVENTS, Phase, Record
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.inbox import base_of, is_stored
from zmqagents.runtime.dispatch.ordering import Lanes
from zmqagents.runtime.durable.events.holders import HolderAudit, Holdings
from zmqagents.runtime.durable.hosts.absent_types import Subscribers
from zmqagents.runtime.durable.hosts.heartbeats import Liveness, RunnerStatus
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.store.message import Body, DurableMessage, EventHeader, Kind, decode_body, encode
from zmqagents.runtime.durable.store.schema import RECEIPT
from zmqagents.runtime.durable.store.storage import Clock, MessageStore, Swap, record_of, versioned
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.events.storage import OUTBOX
from zmqagents.runtime.operations.flow_control import limit_bytes
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.serialization.content_types import read_as
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.tagged.compiler import simplified
from zmqagents.runtime.tasks import Tasks
from zmqagents.state.records import Write

# -- records -------------------------------------------------------------------------------------------------------
# Events as durable messages, and how a process reaches them: in its own store, or through a member that has one.

UNAVAILABLE = (ZmqAgentsError, UndeliverableException)
"""The failures of a store or a member that a retry may outlast: ``NO_RESPONSE`` without a plain ValueError."""
SYNC_US = 60_000_000  # how long a process without a store relies on its offset from the store's clock
SYNC_TIMEOUT_S = 5.0
MAX_DRIFT_US = 1_000_000  # a smaller change of the offset doesn't disturb the order of events


class EventRequest(Struct, omit_defaults=True):
    """The argument of STORE_EVENT, with one of the first three members."""

    put: DurableMessage | None = None
    delete: str | None = None
    is_parked: str | None = None
    rescan: bool = False
    """Whether earlier events for the type were stored without the receiver's knowledge."""


STORE_EVENT = OperationSpec[EventRequest, bool](Operation.STORE_EVENT, EventRequest, bool, background=True)
ABSENT_SUBSCRIBERS = OperationSpec[str, list[str]](Operation.ABSENT_SUBSCRIBERS, str, list[str], background=True)
STORE_TIME = OperationSpec[None, int](Operation.STORE_TIME, NoneType, int, background=True)


class EventRecords:
    """``identity`` is that of this process's store; None if it has none with records."""

    def __init__(
        self, view: ClusterView, operations: Operations, clock: Clock, identity: str | None, max_message_bytes: int
    ) -> None:
        self._view = view
        self._operations = operations
        self._clock = clock
        self._offset_us = 0
        self._synced: tuple[NodeId | None, int] = None, 0
        self._syncing = asyncio.Lock()  # events pass in order
        self._max_message_bytes = max_message_bytes
        self.has_store = identity is not None
        self._feature = STORES_EVENTS + (identity or "")
        self._members: set[NodeId] = set()
        self._members_version = -1
        self._created_us = 0

    def has_our_store(self, record: Record) -> bool:
        """For a process without a store, any will do."""
        return any(feature.startswith(self._feature) for feature in record.features)

    def members(self) -> set[NodeId]:
        """The active members that have our store."""
        if self._members_version != self._view.members_version:
            self._members_version = self._view.members_version
            active = (record for record in self._view.members() if record.phase is Phase.ACTIVE)
            self._members = {record.node_id for record in active if self.has_our_store(record)}
        return self._members

    def has_host(self, agent: AgentKey) -> bool:
        """Whether an active process can have the agent."""
        return bool(self._view.hosts(agent_type_of(agent)) or self._view.pinned_at(agent))

    def scheduler_of(self, agent: AgentKey) -> NodeId | None:
        """Who delivers the agent's stored events: its home, or a stand-in if that lacks the store."""
        home = self._view.home(agent)
        members = self.members()
        return home if home in members else min(members, default=None)

    def any_store(self, agent: AgentKey = "/") -> NodeId:
        """A process that has the store. Raises StateError if there is none."""
        own = self._view.own if self.has_store else None
        is_reachable = self.has_store and self.has_our_store(self._view.node.record)  # not while it has withdrawn
        node_id = own if is_reachable else self.scheduler_of(agent) or own
        if node_id is None:
            raise StateError(
                "a durable event needs a store, and no running process has one: set `state` (ZMQAGENTS_STATE) to an"
                " SQLite, Redis or PostgreSQL URL in the subscribers' processes, and in the publisher's if it is to"
                " publish while they are all down",
                committed=False,
            )
        return node_id

    async def ask(self, agent: AgentKey, request: EventRequest, at: NodeId | None = None) -> bool:
        """Perform the request. Raises one of ``UNAVAILABLE``."""
        node_id = at or self.any_store(agent)
        limit = limit_bytes(self._max_message_bytes, self._view.member(node_id)) // 2  # it travels in JSON
        if request.put is not None and request.put.size_bytes > limit:
            if not self.has_store:
                raise MessageTooLargeError(request.put.size_bytes, limit)
            node_id = self._view.own
        return await self._operations.ask(node_id, STORE_EVENT, request)

    async def sync_clock(self) -> None:
        """Without a store, learn its time from a member. Must precede ``now_us`` and ``message_of``."""
        if self.has_store:
            return
        async with self._syncing:
            member = min(self.members(), default=None)
            synced_with, synced_us = self._synced
            if member is None or (member == synced_with and abs(self._clock.now_us() - synced_us) < SYNC_US):
                return
            store_us = await self._operations.try_ask(member, STORE_TIME, None, timeout_s=SYNC_TIMEOUT_S)
            if not isinstance(store_us, NoResponse):  # an earlier release doesn't serve it
                self._offset_us = store_us - self._clock.now_us()
                if self._created_us > store_us + MAX_DRIFT_US:
                    self._created_us = store_us
            self._synced = member, self._clock.now_us()

    def now_us(self) -> int:
        """The store's time."""
        return self._clock.now_us() + self._offset_us

    def next_us(self) -> int:
        """As ``now_us``, but later than each earlier result, which orders this process's events."""
        self._created_us = max(self.now_us(), self._created_us + 1)
        return self._created_us

    def message_of(self, event: Event, recipient: AgentKey, record_id: str) -> DurableMessage:
        """An event for one recipient, queued behind all that this process has created before."""
        created_us = self.next_us()
        payload = bytes(event.payload)
        header = EventHeader(event.topic_type, event.topic_source, event.message_id, event.token or record_id)
        body = Body((event.type_name, event.content_type, payload), event.sender, event.context, event=header)
        times = created_us, created_us // 1_000
        return DurableMessage(
            Kind.EVENT, recipient, record_id, event.type_name, *times, len(payload), body=encode(body)
        )


class EventServer:
    """The receiving end of ``EventRecords``."""

    def __init__(self, scheduler: Scheduler, subscribers: Subscribers) -> None:
        self._store = scheduler.storage
        self._scheduler = scheduler
        self._subscribers = subscribers

    def handlers(self) -> list[Handler]:
        """The operations that it serves."""
        return [
            STORE_EVENT.served_by(self._perform),
            ABSENT_SUBSCRIBERS.served_by(self._absent),
            STORE_TIME.served_by(self._time),
        ]

    async def _time(self, _: None) -> int:
        return self._store.clock.now_us()

    async def _absent(self, topic_type: str) -> list[str]:
        return self._subscribers.stored_for_peer(topic_type)

    async def _perform(self, request: EventRequest) -> bool:
        if request.is_parked is not None:
            message = await self._store.get(request.is_parked)
            return message is not None and message.is_pending and not message.runner
        if request.delete is not None:
            await self._store.delete([request.delete])
        elif request.put is not None and request.put.dead:
            await self._add_dead_letter(request.put)
        elif request.put is not None:
            message = await self._store.put(request.put)
            agent_type = agent_type_of(message.agent)
            self._subscribers.recipients.add(agent_type)
            if request.rescan:
                self._scheduler.queue(agent_type).rescan()
            if not message.runner:  # else its holder is delivering it
                self._scheduler.written(message)
        return True

    async def _add_dead_letter(self, letter: DurableMessage) -> None:
        """Its id is the event's message id, unless another event has that too."""
        _, stored = await self._store.insert(letter)
        if stored is None or stored.created_us != letter.created_us:
            await self._store.put(replace(letter, id=f"{letter.id}~{letter.created_us:x}"))


def event_of(message: DurableMessage) -> Event:
    """The frame of a stored event. Raises ValueError if its body is damaged."""
    body = decode_body(message.body or b"")
    if body.event is None:
        raise ValueError("it has no topic")
    type_name, content_type, payload = body.message
    return Event(
        topic_type=body.event.topic_type,
        topic_source=body.event.topic_source,
        message_id=body.event.message_id,
        sender=body.sender,
        recipients=[message.agent],
        type_name=type_name,
        content_type=content_type,
        hops=0,
        context=body.trace,
        payload=payload,
        losses=min(message.starts, 1),
        cause=DETACHED,
        token=body.event.token if is_stored(body.event.token) else body.event.token + OUTBOX,
        crashes=message.crashes or None,
    )


# -- outbox --------------------------------------------------------------------------------------------------------

RETRY_S = 0.5


@dataclass(slots=True, eq=False)
class HeldEvent:
    """One event for one recipient."""

    token: str
    message: DurableMessage
    publisher: AgentKey | None
    """The agent whose commits include it, until one has succeeded."""
    is_written: bool
    """Whether the store may have it."""
    crashes: int
    """Unlike that of ``message``, it leaves out the attempt under way."""
    is_finished: bool = False
    writing: asyncio.Task[None] | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_released(self) -> bool:
        """Whether it is left to its recipient's scheduler."""
        return not self.is_finished and not self.message.runner

    @property
    def is_ending(self) -> bool:
        """Whether it is finished or released, and only its last write remains."""
        return self.is_finished or self.is_released


class Outbox:
    """The held events of one started runtime."""

    def __init__(self, node_id: NodeId, records: EventRecords, states: StateManager, tasks: Tasks) -> None:
        self._states = states
        self._node_id = node_id
        self._records = records
        self._tasks = tasks
        self._held: dict[tuple[str, AgentKey], HeldEvent] = {}
        self.get = self._held.get
        """By token and recipient."""
        self.keys: set[str] = set()
        """The keys of the held events' records."""
        self._retried_releases = Lanes()
        self.left_behind: set[tuple[str, AgentKey]] = set()
        """What ``release_all`` has released, by token and recipient."""

    def is_delivering(self, token: str, recipient: AgentKey) -> bool:
        """Whether the event is held, and neither finished nor released."""
        held = self._held.get((token, recipient))
        return held is not None and not held.is_ending

    def is_releasing(self, recipient: AgentKey) -> bool:
        """Whether released events of the recipient still wait for the store. A later one must be released too."""
        return recipient in self._retried_releases.busy

    def hold(self, token: str, message: DurableMessage, publisher: AgentKey | None) -> HeldEvent:
        """Without a ``publisher``, the caller writes the record. Nothing changes if it ``is_delivering`` the event."""
        held = self._held.get((token, message.agent))
        if held is None:
            message = replace(message, runner=self._node_id, starts=max(message.starts, 1))
            held = HeldEvent(token, message, publisher, publisher is None, message.crashes)
            self._held[token, message.agent] = held
            self.keys.add(message.key)
        elif held.is_ending:  # it is sent again before its last write has ended; ``_write`` goes on with this state
            self._states.detach(held.publisher or "", held.message.key)
            held.message = replace(held.message, runner=self._node_id)
            held.publisher = publisher
            held.is_finished = False
        else:
            return held
        if publisher is not None:
            self._states.attach(publisher, held.message.key, partial(_write_with_state, held))
        return held

    def finish(self, held: HeldEvent) -> None:
        """The event needs no record any more."""
        held.is_finished = True
        self._states.detach(held.publisher or "", held.message.key)
        if held.is_written:
            self._write_soon(held)
        else:
            self._forget(held)

    def withdraw(self, held: HeldEvent) -> None:
        """Publishing has failed. A record stays, since an earlier publication with the same token may rely on it."""
        if held.is_written:
            self.release(held)
        else:
            self._forget(held)

    def count_attempt(self, held: HeldEvent, crashes: int) -> asyncio.Task[None]:
        """Count the crash in advance: it may be this process that ends."""
        held.crashes = crashes
        held.message = replace(held.message, crashes=crashes + 1)
        return self._write_soon(held)

    def release(self, held: HeldEvent, crashes: int | None = None) -> asyncio.Task[None]:
        """Leave it to the recipient's scheduler."""
        held.message = replace(held.message, runner=b"", crashes=crashes or held.crashes)
        return self._write_soon(held)

    def release_all(self) -> Sequence[asyncio.Task[None]]:
        """This process stops, which is no event's fault."""
        self.left_behind.update(self._held)
        return [self.release(held) for held in self._held.values()]

    def _write_soon(self, held: HeldEvent) -> asyncio.Task[None]:
        held.is_written = True
        if held.writing is None or held.writing.done():
            held.writing = self._tasks.spawn(self._write(held), self._tasks.context)
        return held.writing

    async def _write(self, held: HeldEvent) -> None:
        """Bring the record up to date, also with what changes meanwhile."""
        agent = held.message.agent
        written = None
        while written != (request := _request_for(held)):
            is_behind = held.is_released and self.is_releasing(agent)
            if not is_behind and await self._try_write(held, request):
                written = request
            elif held.is_released:
                written = await self._retry_release(held)
            else:
                await asyncio.sleep(RETRY_S)
        if held.is_ending:
            self._forget(held)

    async def _retry_release(self, held: HeldEvent) -> EventRequest:
        """An event is delivered as soon as it is free, so one waits for the other. Returns what was written."""
        with self._retried_releases.enter(held.message.agent) as is_first:
            await is_first.wait()
            while True:
                request = _request_for(held)
                if await self._try_write(held, request):
                    return request
                await asyncio.sleep(RETRY_S)

    async def _try_write(self, held: HeldEvent, request: EventRequest) -> bool:
        # Through a peer, as after an outage here, it could overtake the commit that creates the record.
        follows_commit = self._states.is_committing(held.publisher or "", held.message.key)
        try:
            await self._records.ask(held.message.agent, request, self._node_id if follows_commit else None)
        except UNAVAILABLE:
            return False
        return True

    def _forget(self, held: HeldEvent) -> None:
        if not held.ended.is_set():
            del self._held[held.token, held.message.agent]
            self.keys.discard(held.message.key)
            self._states.detach(held.publisher or "", held.message.key)
            held.ended.set()


def _write_with_state(held: HeldEvent) -> Write:
    held.is_written = True
    return Write(held.message.key, None, record_of(versioned(held.message)))


def _request_for(held: HeldEvent) -> EventRequest:
    return EventRequest(delete=held.message.key) if held.is_finished else EventRequest(put=held.message)


# -- relay ---------------------------------------------------------------------------------------------------------
# The scheduler's attempt at a stored event: hold its record, and send it as its publisher would have.
#
# So stored and live events share one path to their handlers, and a subscriber needs neither the store nor this release.


class EventRelay:
    """Delivers the stored events that nobody holds."""

    def __init__(
        self,
        driver: Driver,
        store: MessageStore,
        records: EventRecords,
        outbox: Outbox,
        payloads: PayloadRegistry,
        dead_letters: DeadLetters,
        *,
        view: ClusterView,
        liveness: Liveness,
        holdings: Holdings,
        audit: HolderAudit,
    ) -> None:
        self._holdings = holdings
        self._audit = audit
        self._driver = driver
        self._view = view
        self._store = store
        self._liveness = liveness
        self._records = records
        self._outbox = outbox
        self._payloads = payloads
        self._dead_letters = dead_letters
        self._order = Lanes()

    def is_held(self, message: DurableMessage) -> bool:
        """Whether a live process is delivering it."""
        if message.runner == self._view.own:
            return message.key in self._outbox.keys
        return self._view.is_member(message.runner)

    def is_ours(self, message: DurableMessage) -> bool:
        """Whether this process is to deliver it."""
        agent = message.agent
        records = self._records
        is_free = not self.is_held(message) and records.has_host(agent)
        return is_free and records.scheduler_of(agent) == self._view.own

    def passed_over(self, message: DurableMessage) -> None:
        """An event that is not ours was read. Its holder, and whoever would deliver it instead, check on it."""
        own = self._view.own
        if message.runner and own in (message.runner, self._records.scheduler_of(message.agent)):
            self._audit.check(message)

    async def deliver(self, message: DurableMessage) -> DurableMessage | None:
        """Returns what the store holds once the event is finished, released, or taken by another process."""
        with ExitStack() as reservation:
            with self._holdings.claiming(message.key), self._order.enter(message.agent) as is_first:
                is_claimed, latest = await self._claim_patiently(message, reservation)
                if not is_claimed or latest is None or latest.dead:
                    return latest
                event = self._readable(event_of(latest))
                await is_first.wait()
                held = self._outbox.hold(event.token or "", latest, None)
                self._driver.node.deliver(event, self._driver.now_s)
                self._driver.perform()
            await held.ended.wait()
        if held.is_finished and held.message.key != latest.key:  # a second record of the same event
            await self._store.delete([latest.key])
        return None if held.is_finished else await self._store.get(latest.key)

    async def _claim_patiently(self, message: DurableMessage, reservation: ExitStack) -> Swap:
        """The event keeps its place while it waits for the store, or for another side of a split to free its agent."""
        while self.is_ours(message):
            with suppress(StoreError):
                latest = await self._store.get(message.key)
                if latest is None or not latest.is_pending or not self.is_ours(latest):
                    return Swap(applied=False, latest=latest)
                is_foreign = latest.runner not in (b"", self._view.own)
                if is_foreign and await self._liveness.status_of(latest) is RunnerStatus.ALIVE:  # beyond a split
                    return Swap(applied=False, latest=latest)
                if await self._liveness.reserve(latest.agent):
                    reservation.callback(self._liveness.release, latest.agent)
                    return await self._claim(latest)
            await asyncio.sleep(RETRY_S)
        return Swap(applied=False, latest=message)

    async def _claim(self, message: DurableMessage) -> Swap:
        try:
            event = event_of(message)
        except (ValueError, DecodeError) as error:
            return await self.dead_letter(message, f"its record can't be read: {error}")
        if message.runner == self._view.own:
            self._audit.report(message)
        is_orphan = message.runner not in (b"", self._view.own)
        if message.crashes >= MAX_CRASHES or message.failures >= MAX_REPORTED_LOSSES:
            [receipt] = await self._store.store.get_records([RECEIPT.of(message.agent) + base_of(event.token or "")])
            return await (self.dead_letter(message, POISON) if receipt is None else self._store.swap(message, None))
        counted = replace(message, crashes=max(message.crashes, int(is_orphan)), failures=message.failures + is_orphan)
        return await self._store.swap(message, replace(counted, runner=self._view.own, starts=message.starts + 1))

    async def dead_letter(self, message: DurableMessage, reason: str) -> Swap:
        """Make a stored event, which has its body, a dead letter. Raises StoreError."""
        released = replace(message, runner=b"", attempts=max(message.starts, message.crashes))
        swap = await self._store.swap(message, released.dead_lettered(reason, self._store.clock.now_ms()))
        if swap.applied:
            try:
                self._dead_letters.add_event(event_of(message), reason)
            except (ValueError, DecodeError):
                self._dead_letters.add_stored(message.agent, message.kind.value, message.id, message.type_name, reason)
        return swap

    def _readable(self, event: Event) -> Event:
        """The event in a content type that its recipient's host reads, which was not known when it was stored."""
        host = self._view.member(self._view.home(event.recipients[0]) or b"")
        if host is None or event.content_type in (read_as(host.readable, event.type_name) or [event.content_type]):
            return event
        try:
            message = self._payloads.decode(event.type_name, event.content_type, event.payload)
            _, content_type, payload = self._payloads.encode(message, host.readable)
        except SerializationError:
            content_type, payload = simplified(event.content_type, bytes(event.payload))
        return replace(event, content_type=content_type, payload=payload)
