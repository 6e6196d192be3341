"""A process whose agents count what they handle, and which exports its metrics to Prometheus and OpenTelemetry."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, TypeSubscription, event, rpc
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import HistogramDataPoint, InMemoryMetricReader

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.messages import Number, Text
from zmqagents import ZmqAgentRuntime

HANDLED: Counter[str] = Counter()


class Counting(RoutedAgent):
    """Fails for negative numbers; asks the next agent, if there is one."""

    def __init__(self, following: str) -> None:
        super().__init__("counts")
        self._following = following

    @rpc
    async def on_number(self, message: Number, ctx: MessageContext) -> Number:
        HANDLED["failed" if message.value < 0 else "answered"] += 1
        if message.value < 0:
            raise ValueError("below zero")
        if self._following:
            await self.send_message(Number(message.value), AgentId(self._following, "default"))
        return message

    @event
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        HANDLED["events"] += 1


def exported(reader: InMemoryMetricReader) -> dict[str, int]:
    """What OpenTelemetry has of the same."""
    found: Counter[str] = Counter()
    data: Any = reader.get_metrics_data()
    for metric in data.resource_metrics[0].scope_metrics[0].metrics:
        for point in metric.data.data_points:
            if isinstance(point, HistogramDataPoint) and metric.name == "rpc.server.call.duration":
                found["failed" if "error.type" in (point.attributes or {}) else "answered"] += point.count
            elif metric.name == "messaging.process.duration":
                found["events"] += point.count
    return found


async def main() -> None:
    commands = Commands()
    agent_type, following = SETTINGS.pop("agent_type"), SETTINGS.pop("following")
    runtime = ZmqAgentRuntime(**SETTINGS, metrics="127.0.0.1:0")
    await Counting.register(runtime, agent_type, lambda: Counting(following))
    await runtime.add_subscription(TypeSubscription(f"news-{agent_type}", agent_type))
    await runtime.start()
    reader = InMemoryMetricReader(metric_producers=[runtime.metric_producer()])
    provider = MeterProvider([reader])
    page = runtime._lifecycle._page
    assert page is not None
    report("started", metrics=page.url)
    while (await commands.next())["do"] == "count":
        report("count", value={"agents": HANDLED, "opentelemetry": exported(reader)})
    provider.shutdown()
    await runtime.stop()


asyncio.run(main())
