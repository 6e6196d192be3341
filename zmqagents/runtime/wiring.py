"""The parts of a runtime that live from start to stop: its membership of the cluster, and message delivery."""

from __future__ import annotations

import logging
from collections.abc import Callable

from msgspec.structs import replace

from zmqagents.config import RuntimeConfig
from zmqagents.errors import LocalProtocolError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import CHUNKED_STATES, STORES_EVENTS
from zmqagents.runtime.activations.placement import ConflictLog, hosted_type
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.calls.server import RpcServer
from zmqagents.runtime.calls.streaming import PartTransmitter
from zmqagents.runtime.cluster import Cluster
from zmqagents.runtime.dispatch.causality import Causality
from zmqagents.runtime.durable.expiry import Expiry
from zmqagents.runtime.durable.homes import Channel
from zmqagents.runtime.durable.service import DurableService
from zmqagents.runtime.events.dead_letters import DeadLetters
from zmqagents.runtime.events.delivery import EventDelivery
from zmqagents.runtime.events.publisher import Publisher
from zmqagents.runtime.events.subscription_handoff import SubscriptionHandoff
from zmqagents.runtime.events.suspects import Suspects
from zmqagents.runtime.limits.deadlocks import DeadlockDetector
from zmqagents.runtime.limits.slot_leases import SlotLeases
from zmqagents.runtime.limits.turns import Turns
from zmqagents.runtime.operations import Operations
from zmqagents.runtime.registry import Registry
from zmqagents.runtime.startup_queue import StartupQueue
from zmqagents.runtime.stats_collector import StatsCollector
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")


class Services:
    """A started runtime. Each start makes a new one."""

    def __init__(self, config: RuntimeConfig, registry: Registry, startup_queue: StartupQueue) -> None:
        self._config = config
        self._registry = registry
        self.cluster = Cluster(config, registry.payloads.gather)
        self.driver = self.cluster.driver
        self.node = self.driver.node
        self.tasks = Tasks(self.driver.changed)
        self.causality = Causality(self.driver)
        self.turns = Turns(self.node, registry.limits)
        self.client = RpcClient(
            config, self.driver, registry, self.tasks, self.refresh_record, self.cluster, turns=self.turns
        )
        self.operations = Operations(config, self.driver, registry, self.client)
        channel = Channel(self.node, self.client, self.operations, self.refresh_record)
        dead_letters = DeadLetters(registry.on_dead_letter, registry.counts, registry.payloads)
        self.durable = DurableService(config, registry, channel, dead_letters, self.tasks, self.driver)
        storage = self.durable.events
        suspects = Suspects(self.node, self.operations, storage, self.durable.quarantine, registry.dispatcher.lanes)
        events = EventDelivery(
            self.driver, registry, self.tasks, self.turns, suspects=suspects, storage=storage, dead_letters=dead_letters
        )
        self.pubsub = Publisher(
            config, self.driver, registry, self.operations, events, self.refresh_record, queues=self.client.queues
        )
        self.stats = StatsCollector(
            self.driver, registry, self.client.queues, startup_queue, self.turns, backlogs=self.durable.backlogs
        )
        parts = PartTransmitter(self.driver, registry.payloads, self.client.queues, config.max_message_bytes)
        self.server = RpcServer(
            config, self.driver, registry, events, self.operations, self.tasks, parts=parts, turns=self.turns
        )
        self.operations.serve(Operation.FIGURES, self.stats.serve)
        deadlocks = DeadlockDetector(self.node, self.turns, self.operations)
        self.tasks.sentry.add_done_callback(lambda _: deadlocks.close())
        leases = SlotLeases(self.node, self.turns, self.operations)
        self.tasks.sentry.add_done_callback(lambda _: leases.close())
        self.subscriptions = SubscriptionHandoff(
            self.node, registry.subscriptions, self.operations, self.tasks, self.record_changed
        )
        self._expiry = Expiry(
            self.node,
            registry.catalog,
            self.durable.scheduler,
            self.operations.background_tasks,
            self.server.handoff.drop,
        )
        self._conflicts = ConflictLog(self.node)
        self._record_stale = True
        self.driver.before_flush = self._publish_changes
        self.driver.on_tick = registry.counts.loop_turned
        registry.payloads.on_change = self.record_changed
        if registry.catalog.state_manager is not None:
            registry.catalog.state_manager.all_hosts_read_chunks = self._all_hosts_read_chunks

    def _all_hosts_read_chunks(self, key: AgentKey) -> bool:
        older = (record for record in self.node.membership.live() if CHUNKED_STATES not in record.features)
        return not any(agent_type_of(key) in record.types or key in record.pinned for record in older)

    def record_changed(self) -> None:
        """What this process hosts, subscribes to or can read has changed: publish that with the next flush."""
        self._record_stale = self.driver.record_stale = True
        self.driver.schedule_flush()

    def refresh_record(self) -> None:
        """Publish our record again if it is out of date."""
        if not self._record_stale:
            return
        self._record_stale = False
        registry = self._registry
        store = registry.catalog.store_identity
        stores_events = self.durable.records is not None and not self._config.guest
        self.node.publish_record(
            replace(
                self.node.record,
                types={
                    agent_type: hosted_type(self._config, agent_type, cls, registry.payloads.name_of, store)
                    for agent_type, cls in registry.catalog.factory_classes.items()
                },
                features=self.node.record.features.union([STORES_EVENTS + store] * stores_events),
                pinned=frozenset(registry.catalog.pinned),
                subscriptions=registry.subscriptions.entries(),
                readable=registry.payloads.readable(),
            )
        )

    def _publish_changes(self) -> None:
        """As ``refresh_record``, but log errors: there is no caller to raise them to, and sending must go on."""
        try:
            self.refresh_record()
        except (ValueError, LocalProtocolError):  # a name that a record can't hold, or too many of them
            logger.exception("the latest registrations can't be published to peers")
        self._conflicts.look()
        self.subscriptions.poll()
        self.turns.hosts_changed()
        self.durable.hosts_changed()
        self._expiry.poll()

    async def wait_while_agents_move(self, condition: Callable[[], bool], timeout_s: float) -> bool:
        """As ``Driver.wait_until``, but the time starts again whenever an agent has moved to another process."""
        agents = self.node.agents
        while not condition():
            moved = agents.migrated
            if not await self.driver.wait_until(lambda: condition() or agents.migrated > moved, timeout_s):  # noqa: B023
                return False
        return True

    def work(self) -> str:
        """What the running tasks do, for the log."""
        saves = self.server.handoff.packers
        factories, waiting = self._registry.catalog.count_activating()
        handlers = len(self.tasks) + len(self.durable.executor) - saves - waiting
        counts = {"handlers": handlers, "agent factories": factories, "calls of save_state()": saves}
        return ", ".join(f"{count} {what}" for what, count in counts.items() if count > 0)

    def is_working(self) -> bool:
        """Whether anything runs that a stop waits for."""
        return bool(self.tasks or self.durable.executor)

    def is_idle(self) -> bool:
        """Whether no handler runs here, and all that this process has sent is answered or handled."""
        return (
            not self.tasks
            and not self.node.unfinished_events
            and len(self.node.pending) <= self.durable.channel.remote_attempts
        )
