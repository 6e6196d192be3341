"""Samplers and metric types of OpenTelemetry's SDK."""

from __future__ import annotations

import uuid

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext
from opentelemetry.sdk.metrics.export import Gauge, Sum
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, ParentBased, ParentBasedTraceIdRatio, TraceIdRatioBased

from zmqagents import ZmqAgentRuntime
from zmqagents.runtime.telemetry.tracing import Telemetry

UNSAMPLED = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-00"}


@pytest.mark.parametrize(
    ("sampler", "recorded"),
    [
        (ALWAYS_ON, 1),
        (TraceIdRatioBased(1), 1),
        (ParentBased(ALWAYS_ON, remote_parent_not_sampled=ALWAYS_ON), 1),
        (ParentBased(ALWAYS_ON), 0),
        (ParentBasedTraceIdRatio(0.5), 0),
    ],
)
async def test_sampler_of_the_host_decides_when_the_caller_is_unsampled(sampler, recorded):
    spans, provider = InMemorySpanExporter(), TracerProvider(sampler)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    telemetry = Telemetry(provider)
    context = MessageContext(None, None, True, CancellationToken(), "id")
    with telemetry.handling(None, AgentId("echo", "a"), "Hi", context, UNSAMPLED, str):
        pass
    assert len(spans.get_finished_spans()) == recorded
    assert telemetry.passes_on(UNSAMPLED) == (not recorded)


async def test_current_values_are_gauges_and_counters_are_sums():
    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none") as runtime:
        [scope] = runtime.metric_producer().produce()
    data = {metric.name: metric.data for metric in scope.metrics}
    assert isinstance(data["zmqagents.calls.pending"], Gauge)
    assert isinstance(data["process.cpu.time"], Sum)
    assert data["process.cpu.time"].is_monotonic
