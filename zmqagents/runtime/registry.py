"""What has been registered with a runtime. It is kept when the runtime stops, and used again when it starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from autogen_core import AgentRuntime, InterventionHandler
from opentelemetry.trace import TracerProvider

from zmqagents.config import RuntimeConfig
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.dispatch.deduplication import Deduplicator
from zmqagents.runtime.dispatch.dispatcher import Dispatcher
from zmqagents.runtime.dispatch.inbox import Inbox, Receipts
from zmqagents.runtime.dispatch.interventions import IncomingInterventions, Interventions
from zmqagents.runtime.events.dead_letters import DeadLetter
from zmqagents.runtime.events.subscriptions import Subscriptions
from zmqagents.runtime.limits.concurrency import TypeLimits
from zmqagents.runtime.serialization.exceptions import ExceptionRegistry
from zmqagents.runtime.serialization.registry import PayloadRegistry
from zmqagents.runtime.telemetry.counters import Counts
from zmqagents.runtime.telemetry.event_log import EventLog
from zmqagents.runtime.telemetry.tracing import Telemetry
from zmqagents.state import open_store


class Registry:
    """The agents, subscriptions, serializers, exceptions and hooks of one runtime, and what calls its handlers."""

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
        self.interventions = Interventions(intervention_handlers, self.telemetry)
        self.incoming: IncomingInterventions | None = None
        """Sees the messages from other processes, if there are intervention handlers that may want them."""
        if self.interventions and config.intervene_incoming is not False:
            self.incoming = IncomingInterventions(self.interventions, self.log, enabled=bool(config.intervene_incoming))
        self.store = None if config.state is None else open_store(config.state)
        self.catalog = Catalog(runtime, self.log, self.store, config.max_message_bytes)
        self.subscriptions = Subscriptions()
        self.exceptions = ExceptionRegistry(exceptions)
        self.on_dead_letter = on_dead_letter
        self.limits: dict[str, TypeLimits] = {}
        """Of the agent types that have concurrency limits."""
        self.counts = Counts()
        self.inbox: Inbox | None = None
        deduplicator = None
        if self.store is not None and self.catalog.state_manager is not None:
            deduplicator = Deduplicator(self.catalog.state_manager, self.store, self.payloads, self.exceptions)
            self.inbox = Inbox(self.catalog, Receipts(self.catalog.state_manager, self.store, config.event_retention_s))
        self.dispatcher = Dispatcher(
            self.catalog, self.log, self.telemetry, self.interventions, unhandled, deduplicator, inbox=self.inbox
        )
