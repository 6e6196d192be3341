"""Delivers stored events for the scheduler: marks each as taken by this process, and sends it as an ordinary event.

Stored and newly published events therefore reach their handlers the same way. A subscriber needs no access to the
store, and may be written in another language.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from itertools import dropwhile

from msgspec import DecodeError
from msgspec.structs import replace

from zmqagents.driver import Driver
from zmqagents.errors import SerializationError, StoreError
from zmqagents.protocol.agents.event_order import MAX_CRASHES, MAX_REPORTED_LOSSES, POISON
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.cluster.presence import has_withdrawn
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.inbox import base_of
from zmqagents.runtime.dispatch.ordering import AgentQueues
from zmqagents.runtime.durable.core.life_cycle import apply
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.core.transitions import GivenUp
from zmqagents.runtime.durable.events.outbox import Outbox
from zmqagents.runtime.durable.events.owners import Holdings, OwnerAudit
from zmqagents.runtime.durable.events.records import EventRecords, event_of
from zmqagents.runtime.durable.hosts.heartbeats import Liveness, RunnerStatus
from zmqagents.runtime.durable.store.retries import RETRY_S, retrying
from zmqagents.runtime.durable.store.storage import MessageStore, Swap
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.schema import RECEIPT
from zmqagents.runtime.serialization.content_types import read_as
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.serialization.tagged.compiler import simplified


class EventRelay:
    """Delivers the stored events that have no live owner, on behalf of the scheduler."""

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
        audit: OwnerAudit,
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
        self._order = AgentQueues()
        self._claimed: set[asyncio.Event] = set()
        """One wake-up flag for each stored event that is ready to send, but must wait until earlier events are sent."""

    def is_held(self, message: DurableMessage) -> bool:
        """Return whether a live process has claimed the stored event for delivery."""
        if message.runner == self._view.own:
            return message.key in self._outbox.keys
        return self._view.is_member(message.runner)

    def is_ours(self, message: DurableMessage) -> bool:
        """Return whether this process should schedule the stored event.

        That includes events whose live owner may never send them, so that later events don't overtake them.
        """
        agent = message.agent
        records = self._records
        owner = self._view.member(message.runner)
        # The owner may never send the event if it is stopping, has lost the store and with it the response to its
        # claim, or is a former scheduler that dies first.
        is_passing_on = owner is not None and (owner.phase is Phase.LEAVING or has_withdrawn(owner, agent))
        is_free = not self.is_held(message) or is_passing_on or self._has_former_scheduler(message)
        return is_free and records.has_host(agent) and records.scheduler_of(agent) == self._view.own

    def _has_former_scheduler(self, message: DurableMessage) -> bool:
        """Return whether another process holds the event as its scheduler, rather than as its publisher."""
        # A scheduler sets ``started_ms`` when it takes an event. A publisher doesn't.
        return message.started_ms > 0 and message.runner != self._view.own

    def on_skipped(self, message: DurableMessage) -> None:
        """Audit the owner of an event that the scheduler has skipped, if this process is owner or scheduler."""
        own = self._view.own
        if message.runner and own in (message.runner, self._records.scheduler_of(message.agent)):
            self._audit.check(message)

    async def deliver(self, message: DurableMessage) -> DurableMessage | None:
        """Deliver a stored event in order, and return its latest record, or None once it is handled or gone."""
        with ExitStack() as reservation:
            with self._holdings.claiming(message.key), self._order.enter(message.agent) as is_first:
                is_claimed, latest = await self._claim_patiently(message, is_first, reservation)
                if not is_claimed or latest is None or latest.dead:
                    return latest
                event = self._readable(event_of(latest))
                await self._wait_claimed(is_first)
                held = self._outbox.hold(event.token or "", latest, None)
                self._driver.node.deliver(event, self._driver.now_s)
                self._driver.perform()
            await held.ended.wait()
        if held.is_finished and held.message.key != latest.key:  # a second record of the same event
            await self._store.delete([latest.key])
        return None if held.is_finished else await self._store.get(latest.key)

    async def _wait_claimed(self, is_first: asyncio.Event) -> None:
        self._claimed.add(is_first)
        try:
            await is_first.wait()
        finally:
            self._claimed.remove(is_first)

    def _let_claimed_pass(self, agent: AgentKey, position: asyncio.Event) -> None:
        """Let the agent's ready events overtake the one at ``position``, which another process is still delivering."""
        # A claimed event has reserved the agent. The other process may be waiting for that reservation to end, so
        # keeping the order could deadlock.
        for later in dropwhile(lambda other: other is not position, self._order.busy[agent]):
            if later in self._claimed:
                later.set()

    async def _claim_patiently(self, message: DurableMessage, is_first: asyncio.Event, reservation: ExitStack) -> Swap:
        """Become an event's owner, waiting out store outages and other processes' work on it or its recipient.

        ``is_first`` is set once earlier events are sent. On success, the recipient stays reserved until ``reservation``
        is closed.
        """

        async def try_claim() -> Swap | None:
            if self._view.is_split:  # an earlier one may wait for the other side, which must not wait for this one
                await is_first.wait()
            return await self._try_claim(message.key, is_first, reservation)

        def is_scheduler(_error: Exception) -> bool:
            return self._records.scheduler_of(message.agent) == self._view.own

        try:
            while (swap := await retrying(try_claim, is_scheduler)) is None:  # noqa: ASYNC110 - only the store shows it
                await asyncio.sleep(RETRY_S)
        except StoreError as error:
            if error.is_permanent:
                raise
            return Swap(applied=False, latest=message)  # another process schedules it now, as after a withdrawal
        return swap

    async def _try_claim(self, key: str, position: asyncio.Event, reservation: ExitStack) -> Swap | None:
        """Try once to become an event's owner, and return None if the caller should retry."""
        latest = await self._store.get(key)
        if latest is None or not latest.is_pending or not self.is_ours(latest):
            return Swap(applied=False, latest=latest)
        if self.is_held(latest):  # by a process that will finish or requeue it, or deny that it has it
            self._audit.check(latest)
            # Its handler may be waiting for a later event.
            if self._has_former_scheduler(latest) and await self._audit.is_sent(latest):
                self._let_claimed_pass(latest.agent, position)
            return None
        agent = latest.agent
        is_foreign = latest.runner not in (b"", self._view.own)
        status = await self._liveness.status_of(latest) if is_foreign else None
        if status is RunnerStatus.ALIVE:
            if self._liveness.is_beyond_split(latest.runner):  # else it may be dead, and then the order must hold
                self._let_claimed_pass(agent, position)
            return None
        if not await self._liveness.reserve(agent):
            return None
        with ExitStack() as attempt:
            attempt.callback(self._liveness.release, agent)
            swap = await self._claim(latest, is_orphan=status is RunnerStatus.LOST)
            if not swap.applied and swap.latest is not None:  # its owner may only have requeued it once more
                return None
            reservation.push(attempt.pop_all())
            return swap

    async def _claim(self, message: DurableMessage, *, is_orphan: bool) -> Swap:
        """Store this process as the event's owner, or dead-letter an event that is unreadable or keeps crashing.

        ``is_orphan`` means that the previous owner crashed.
        """
        try:
            event = event_of(message)
        except (ValueError, DecodeError) as error:
            return await self.dead_letter(message, f"its record can't be read: {error}")
        if message.runner == self._view.own:
            self._audit.report(message)
        if message.crashes >= MAX_CRASHES or message.failures >= MAX_REPORTED_LOSSES:
            # A receipt shows that the event was handled before the last crash, so only its record is left to delete.
            [receipt] = await self._store.store.get_records([RECEIPT.of(message.agent) + base_of(event.token or "")])
            return await (self.dead_letter(message, POISON) if receipt is None else self._store.swap(message, None))
        counted = replace(message, crashes=max(message.crashes, int(is_orphan)), failures=message.failures + is_orphan)
        now_ms = self._store.clock.now_ms()
        claimed = replace(counted, runner=self._view.own, starts=message.starts + 1, started_ms=now_ms)
        return await self._store.swap(message, claimed)

    async def dead_letter(self, message: DurableMessage, reason: str) -> Swap:
        """Turn a stored event, which must include its payload, into a dead letter. Raises StoreError."""
        requeued = replace(message, runner=b"", attempts=max(message.starts, message.crashes))
        letter = apply(requeued, GivenUp(reason), now_ms=self._store.clock.now_ms()).message
        swap = await self._store.swap(message, letter)
        if swap.applied:
            try:
                self._dead_letters.add_event(event_of(message), reason)
            except ValueError, DecodeError:
                self._dead_letters.add_stored(message.agent, message.kind.value, message.id, message.type_name, reason)
        return swap

    def _readable(self, event: Event) -> Event:
        """Return the event in a content type that the recipient's host can read."""
        host = self._view.member(self._view.home(event.recipients[0]) or b"")
        if host is None or event.content_type in (read_as(host.readable, event.type_name) or [event.content_type]):
            return event
        try:
            message = self._payloads.decode(event.type_name, event.content_type, event.payload)
            _, content_type, payload = self._payloads.encode(message, host.readable)
        except SerializationError:
            content_type, payload = simplified(event.content_type, bytes(event.payload))
        return replace(event, content_type=content_type, payload=payload)
