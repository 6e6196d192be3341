"""What has been registered with a runtime. It outlives a stop. ``wiring.py`` passes its parts to their users."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from autogen_core import AgentRuntime, InterventionHandler
from opentelemetry.trace import TracerProvider

from zmqagents.config import RuntimeConfig
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.factories import Factories
from zmqagents.runtime.dispatch.interventions import Interventions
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
