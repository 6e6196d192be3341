"""Constructs the parts of a runtime and connects them: those that outlive a stop, and those of one start."""

from __future__ import annotations

import logging
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from autogen_core import AgentRuntime, InterventionHandler
from opentelemetry.trace import TracerProvider

from zmqagents.config import RuntimeConfig
from zmqagents.errors import LocalProtocolError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import LEAVING
from zmqagents.runtime.activations.catalog import Catalog, Factories
from zmqagents.runtime.activations.migration import Handoff
from zmqagents.runtime.activations.placement import ConflictLog, ReleaseMonitor
from zmqagents.runtime.calls.agent_operations import AgentOperations
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.calls.server import RpcServer
from zmqagents.runtime.calls.streaming import PartTransmitter
from zmqagents.runtime.cluster.application import RuntimeApplication
from zmqagents.runtime.cluster.membership import Cluster
from zmqagents.runtime.cluster.presence import MemberRecord, has_withdrawn
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.dispatch.dispatcher import Deduplicator, Dispatcher
from zmqagents.runtime.dispatch.inbox import Inbox, Receipts
from zmqagents.runtime.dispatch.interventions import Interventions
from zmqagents.runtime.dispatch.ordering import Causality, Quarantine
from zmqagents.runtime.durable.events.outbox import EventRecords, EventRelay, Outbox
from zmqagents.runtime.durable.events.publisher import DurableEvents
from zmqagents.runtime.durable.events.upkeep import EventServer, EventUpkeep
from zmqagents.runtime.durable.execution.attempt import AttemptServices
from zmqagents.runtime.durable.execution.executor import Executor
from zmqagents.runtime.durable.execution.parts import PartBuffers
from zmqagents.runtime.durable.execution.withdrawal import Withdrawal
from zmqagents.runtime.durable.expiry import Expiry
from zmqagents.runtime.durable.hosts.absent_types import Announcements, Subscribers
from zmqagents.runtime.durable.hosts.heartbeats import Liveness
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import JobServer
from zmqagents.runtime.durable.reminder_rows import ReminderRows
from zmqagents.runtime.durable.reminders import ReminderService
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.service import DurableService
from zmqagents.runtime.durable.store.storage import Codec, MessageStore, clock_of
from zmqagents.runtime.events.dead_letters import DeadLetter, DeadLetters
from zmqagents.runtime.events.delivery import EventDelivery, Suspects
from zmqagents.runtime.events.publisher import Publisher
from zmqagents.runtime.events.recipients import RecipientFinder
from zmqagents.runtime.events.subscriptions import SubscriptionHandoff, Subscriptions
from zmqagents.runtime.inspection.inspector import INSPECT, Inspector
from zmqagents.runtime.inspection.statistics import STATS, StatsCollector
from zmqagents.runtime.legacy.reminders import ReminderMigration, send_as_call
from zmqagents.runtime.limits.cluster_limits import RateLimiter, SlotLeases
from zmqagents.runtime.limits.concurrency import TypeLimits
from zmqagents.runtime.limits.turns import DeadlockDetector, Turns
from zmqagents.runtime.operations.flow_control import StartupQueue
from zmqagents.runtime.operations.requests import LongPolls, Operations
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.telemetry.counters import Counts
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry
from zmqagents.state import open_store

logger = logging.getLogger("zmqagents")


# -- teams ---------------------------------------------------------------------------------------------------------
# Unregisters the agent types of AgentChat teams that were garbage-collected.
#
# Each team registers types and subscriptions of its own, and AutoGen has no way to remove them. A server that creates a
# team per visitor would hold every conversation, and publish an ever larger record. They are removed when the next team
# starts, not in the finalizer, which may run in any thread.


class Teams:
    """The teams that use one runtime."""

    def __init__(self, catalog: Catalog, subscriptions: Subscriptions) -> None:
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._dropped: deque[Sequence[AgentKey]] = deque()

    def add(self, team: object, agents: Sequence[AgentKey], node: Node | None) -> None:
        """A team has registered the types of these agents. ``node`` is None unless the runtime is started."""
        weakref.finalize(team, self._dropped.append, agents)
        unused: list[AgentKey] = []
        for _ in range(len(self._dropped)):
            keys = self._dropped.popleft()
            if node is not None and any(
                one is not None and one.running for one in map(node.agents.activations.get, keys)
            ):
                self._dropped.append(keys)
            else:
                unused += keys
        if unused:
            self._remove(unused, node)

    def _remove(self, agents: Sequence[AgentKey], node: Node | None) -> None:
        types, subscriptions = set(map(agent_type_of, agents)), self._subscriptions
        for identity, entry in subscriptions.entries().items():
            if entry.agent_type in types:
                subscriptions.remove(identity)
        for key in agents:
            if node is not None:
                node.agents.retire(key)
            self._catalog.remove(key)
            self._catalog.factories.remove(agent_type_of(key))


# -- registry ------------------------------------------------------------------------------------------------------
# What has been registered with a runtime. It outlives a stop. ``wiring.py`` passes its parts to their users.


class Registry:
    """The agents, subscriptions, serializers, exceptions and hooks of one runtime."""

    def __init__(
        self,
        runtime: AgentRuntime,
        *,
        intervention_handlers: Sequence[InterventionHandler] | None,
        tracer_provider: TracerProvider | None,
        exceptions: Iterable[type[BaseException]],
        on_dead_letter: Callable[[DeadLetter], None] | None,
        unhandled: Callable[[BaseException], None],
        config: RuntimeConfig,
        payloads: PayloadRegistry,
    ) -> None:
        self.payloads = payloads
        self.log = EventLog(self.payloads)
        self.telemetry = Telemetry(tracer_provider, config.traces)
        self.interventions = Interventions(
            intervention_handlers, self.telemetry, self.log, intervene_incoming=config.intervene_incoming
        )
        self.store = None if config.state is None else open_store(config.state)
        self.catalog = Catalog(Factories(runtime, self.log), self.store, config.max_message_bytes)
        self.subscriptions = Subscriptions()
        self.exceptions = ExceptionRegistry(exceptions)
        self.on_dead_letter = on_dead_letter
        self.unhandled = unhandled
        self.limits: dict[str, TypeLimits] = {}
        """Of the agent types that have concurrency limits."""
        self.counts = Counts()


# -- wiring --------------------------------------------------------------------------------------------------------
# Constructs the parts of a runtime that live from one start to the next stop, and connects them.


class Services:
    """A started runtime. Each start creates a new one."""

    def __init__(
        self, config: RuntimeConfig, registry: Registry, startup_queue: StartupQueue, *, ignore_unhandled: bool
    ) -> None:
        self._ignore_unhandled = ignore_unhandled
        self._config = config
        self._registry = registry
        self.cluster = Cluster(config, registry.payloads.gather)
        self.driver = self.cluster.driver
        self.node = self.driver.node
        self.tasks = Tasks(self.driver.changed)
        self.background = Tasks(self.driver.changed)
        """Tasks that don't keep the runtime from being idle, or from stopping."""
        self.record = MemberRecord(config, self.driver, registry.catalog, registry.subscriptions, registry.payloads)
        self.dead_letters = DeadLetters(registry.on_dead_letter, registry.counts, registry.payloads)
        self._quarantine = Quarantine()
        self._wire_dispatch()
        self._wire_calls()
        self._wire_durable()
        self._wire_events()
        self.stats = StatsCollector(
            self.driver,
            registry.catalog,
            registry.counts,
            self.client.queues,
            startup_queue,
            self.turns,
            backlogs=self.durable.sweeper.backlogs,
            record=self.record,
            liveness=self.liveness,
        )
        self.operations.serve(STATS, self.stats.serve)
        self.operations.serve(
            INSPECT, Inspector(registry.catalog, registry.counts.runs, self.turns, registry.store).serve
        )
        self._conflicts = ConflictLog(self.node)
        self.application = RuntimeApplication(
            self.node,
            self._server,
            self._events,
            self.durable.events,
            self.handoff,
            on_cluster_changed=self._cluster_changed,
            on_tick=registry.counts.loop_turned,
        )

    def _wire_dispatch(self) -> None:
        config, registry, catalog = self._config, self._registry, self._registry.catalog
        self.causality = Causality(self.driver)
        self.turns = Turns(self.node, registry.limits)
        self._releases = ReleaseMonitor(self.driver)
        self.dispatcher = Dispatcher(
            catalog,
            self.causality,
            self.turns,
            releases=self._releases,
            deduplicator=Deduplicator(catalog.states, registry.payloads, registry.exceptions),
            inbox=Inbox(
                catalog,
                Receipts(catalog.states, config.event_retention_s),
                may_retry=lambda: self._ignore_unhandled and self.node.record.phase is not LEAVING,
                must_migrate=lambda key: has_withdrawn(self.node.record, key) and self.node.agents.is_draining(key),
            ),
            interventions=registry.interventions,
            payloads=registry.payloads,
            counts=registry.counts,
            log=registry.log,
            telemetry=registry.telemetry,
        )
        self.handoff = Handoff(catalog, self.driver, self.tasks, self._releases, config.max_message_bytes)
        if config.idle_s is not None:
            self.handoff.retire_idle(config.idle_s)

    def _wire_calls(self) -> None:
        config, registry, driver = self._config, self._registry, self.driver
        self.client = RpcClient(
            config,
            driver,
            self.dispatcher,
            self.tasks,
            self.record.refresh,
            self.cluster,
            payloads=registry.payloads,
            exceptions=registry.exceptions,
            telemetry=registry.telemetry,
            counts=registry.counts,
        )
        self.operations = Operations(driver, self.client, config.max_message_bytes)
        self.view = ClusterView(self.node, self.operations, self.record.refresh, self.client.where)
        self.agent_operations = AgentOperations(
            config,
            driver,
            self.client,
            self.operations,
            catalog=registry.catalog,
            payloads=registry.payloads,
            releases=self._releases,
        )
        self._server = RpcServer(
            config,
            driver,
            self.dispatcher,
            self.operations,
            tasks=self.tasks,
            background=self.background,
            parts=PartTransmitter(driver, registry.payloads, self.client.queues, config.max_message_bytes),
            payloads=registry.payloads,
            exceptions=registry.exceptions,
        )
        deadlocks = DeadlockDetector(self.node, self.turns, self.operations)
        self.tasks.sentinel.add_done_callback(lambda _: deadlocks.close())
        leases = SlotLeases(self.node, self.turns, self.operations)
        self.tasks.sentinel.add_done_callback(lambda _: leases.close())
        store = registry.store if registry.store is not None and registry.store.has_records else None
        self._rates = RateLimiter(self.node, self.turns, self.operations, store)
        self.tasks.sentinel.add_done_callback(lambda _: self._rates.close())

    def _wire_durable(self) -> None:
        config, registry, operations = self._config, self._registry, self.operations
        store, states = registry.store, registry.catalog.states
        records = MessageStore(store) if store is not None and store.has_records else None
        rows = None if store is None else ReminderRows(store)
        self.liveness = Liveness(self.node, store, self.cluster.refuses, self.background)
        self._announcements = Announcements(self.node, operations, records, int(config.event_retention_s * 1_000))
        view = self.view
        codec = Codec(registry.payloads, registry.exceptions, config.max_message_bytes)
        parts = PartBuffers(codec.encode, codec.max_bytes)
        services = AttemptServices(
            self.node,
            self.dispatcher,
            states,
            codec,
            parts,
            self._quarantine,
            self.dead_letters,
            self.tasks,
            self._announcements,
            registry.telemetry,
        )
        storages = [storage for storage in (records, rows) if storage is not None]
        executor = Executor(
            services,
            view,
            self.client,
            operations,
            storages,
            liveness=self.liveness,
            catalog=registry.catalog,
            tasks=self.background,
        )
        create_scheduler = partial(
            Scheduler,
            view,
            self.client,
            operations,
            executor,
            self.background,
            records=records,
            liveness=self.liveness,
            group_of=self.turns.group_of,
            store_identity=states.store_identity,
            send_as_call=partial(send_as_call, self.client, codec),
        )
        scheduler, events, upkeep = self._wire_stored_events(records, create_scheduler)
        migration = None if rows is None else ReminderMigration(view, operations, scheduler, rows, records)
        self.withdrawal = None
        if store is not None and not config.guest:
            self.withdrawal = Withdrawal(
                self.driver,
                store,
                states.store_identity,
                self.record,
                operations,
                executor=executor,
                tasks=self.background,
            )
        self.durable = DurableService(
            view,
            operations,
            self.background,
            liveness=self.liveness,
            store=store,
            records=records,
            scheduler=scheduler,
            executor=executor,
            events=events,
            upkeep=upkeep,
            formats=migration,
            job_server=JobServer(view, operations, scheduler, codec, records, announcements=self._announcements),
            jobs=JobClient(
                view,
                operations,
                LongPolls(self.node, operations, self.background),
                codec,
                self.turns,
                interventions=registry.interventions,
                telemetry=registry.telemetry,
                has_store=records is not None,
                timeout_s=config.call_timeout_s,
            ),
            reminders=ReminderService(
                config,
                registry.payloads,
                view,
                operations,
                scheduler,
                records=records,
                rows=rows,
                formats=migration,
                telemetry=registry.telemetry,
            ),
        )
        self._expiry = Expiry(self.node, registry.catalog, scheduler, self.background, self.handoff.drop)

    def _wire_stored_events(
        self, store: MessageStore | None, create_scheduler: Callable[..., Scheduler]
    ) -> tuple[Scheduler, DurableEvents, EventUpkeep | None]:
        """The scheduler delivers stored events through their relay, and their upkeep uses the scheduler."""
        config, registry, node, operations = self._config, self._registry, self.node, self.operations
        states, clock = registry.catalog.states, clock_of(registry.store)
        announcements, retention_ms = self._announcements, self._announcements.retention_ms
        writes = Tasks(self.driver.changed)  # they continue while this process leaves
        identity = states.store_identity if store else None
        records = EventRecords(node, operations, clock, identity, config.max_message_bytes)
        outbox, subscribers = Outbox(node.node_id, records, states, writes), Subscribers(node, clock, retention_ms)
        relay = (
            EventRelay(
                self.driver, store, records, outbox, registry.payloads, self.dead_letters, liveness=self.liveness
            )
            if store
            else None
        )
        scheduler, upkeep = create_scheduler(relay=relay), None
        if store and relay:
            EventServer(operations, store, scheduler, subscribers)
            upkeep = EventUpkeep(
                node, store, records, subscribers, scheduler=scheduler, relay=relay, announcements=announcements
            )
        events = DurableEvents(
            node,
            operations,
            records,
            outbox,
            subscribers,
            announcements=announcements,
            upkeep=upkeep,
            dead_letters=self.dead_letters,
            tasks=writes,
        )
        return scheduler, events, upkeep

    def _wire_events(self) -> None:
        config, registry, storage = self._config, self._registry, self.durable.events
        self._events = EventDelivery(
            self.driver,
            self.dispatcher,
            self.tasks,
            suspects=Suspects(self.node, self.operations, storage, self._quarantine, self.dispatcher.lanes),
            storage=storage,
            dead_letters=self.dead_letters,
            payloads=registry.payloads,
            log=registry.log,
            unhandled=registry.unhandled,
        )
        self.publisher = Publisher(
            config,
            self.driver,
            RecipientFinder(config, self.node, registry.subscriptions, registry.payloads, self.operations),
            self._events,
            self.record.refresh,
            storage=storage,
            dead_letters=self.dead_letters,
            queues=self.client.queues,
            causality=self.causality,
            catalog=registry.catalog,
            payloads=registry.payloads,
            telemetry=registry.telemetry,
        )
        self.subscriptions = SubscriptionHandoff(
            self.node, registry.subscriptions, self.operations, self.tasks, self.record.invalidate
        )

    def _cluster_changed(self) -> None:
        """Our registrations or the hosts have changed. There is no caller to raise to, and sending must continue."""
        try:
            self.record.refresh()
        except (ValueError, LocalProtocolError):  # a name that a record can't hold, or too many of them
            logger.exception("the latest registrations can't be published to peers")
        self._conflicts.poll()
        self.subscriptions.poll()
        self.turns.hosts_changed()
        self._rates.hosts_changed()
        self.durable.hosts_changed()
        self._expiry.poll()

    async def finish_handoff(self, patience_s: float) -> None:
        """Wait while idle agents are being handed over, unless none has migrated for ``patience_s``."""
        agents, migrated = self.node.agents, -1
        while agents.is_handing_over and agents.migrated > migrated:
            migrated = agents.migrated
            await self.driver.wait_until(lambda: not agents.is_handing_over or agents.migrated > migrated, patience_s)  # noqa: B023

    def work(self) -> str:
        """What the running tasks do, for the log."""
        factories, waiting = self._registry.catalog.count_activating()
        handlers = len(self.tasks) + len(self.durable.executor) - waiting
        counts = {"handlers": handlers, "agent factories": factories}
        return ", ".join(f"{count} {what}" for what, count in counts.items() if count > 0)

    def is_working(self) -> bool:
        """Whether anything runs that a stop waits for."""
        return bool(self.tasks or self.durable.executor)

    def is_idle(self) -> bool:
        """Whether no handler runs here, and all that this process has sent has been handled."""
        return (
            not self.tasks
            and not self.node.unfinished_events
            and len(self.node.pending) <= self.operations.detached_calls
        )
