"""One trace through two processes."""

from __future__ import annotations

import pytest
from autogen_core import DefaultTopicId, MessageContext, RoutedAgent, TypeSubscription, message_handler
from opentelemetry import baggage, context
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ParentBased
from opentelemetry.trace import SpanKind, StatusCode

from tests.support.agents import Echo, Patient, agent
from tests.support.clusters import Cluster, eventually, node_of, within
from tests.support.messages import Text
from zmqagents import CallTimeoutError, ZmqAgentRuntime

pytestmark = pytest.mark.integration


class BaggageReader(RoutedAgent):
    """Answers with the customer in the baggage."""

    def __init__(self) -> None:
        super().__init__("reads")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        return Text(str(baggage.get_baggage("customer")))


class Spans:
    """The tracer of one process, and what it has recorded."""

    def __init__(self, provider: TracerProvider | None = None) -> None:
        self._exporter = InMemorySpanExporter()
        self.provider = provider or TracerProvider()
        self.provider.add_span_processor(SimpleSpanProcessor(self._exporter))

    def named(self, part: str) -> list[ReadableSpan]:
        return [span for span in self._exporter.get_finished_spans() if part in span.name]

    def trace_ids(self) -> set[int]:
        return {span.get_span_context().trace_id for span in self._exporter.get_finished_spans()}  # type: ignore[union-attr]


async def traced(cluster: Cluster, spans: Spans) -> ZmqAgentRuntime:
    """A process with an echo that is subscribed to news."""
    runtime = cluster.make(tracer_provider=spans.provider)
    await Echo.register(runtime, "echo", Echo)
    await runtime.add_subscription(TypeSubscription("news", "echo"))
    await within(runtime.start())
    return runtime


async def test_call_is_one_trace_in_both_processes(cluster: Cluster) -> None:
    here, there = Spans(), Spans()
    await traced(cluster, there)
    caller = await cluster.host(tracer_provider=here.provider)
    with here.provider.get_tracer("test").start_as_current_span("mine") as mine:
        await within(caller.send_message(Text("hi"), agent("echo")))
    [client], [server] = here.named("echo/Text"), there.named("echo/Text")
    assert (client.kind, server.kind) == (SpanKind.CLIENT, SpanKind.SERVER)
    assert server.parent is not None
    assert server.parent.span_id == client.get_span_context().span_id  # type: ignore[union-attr]
    assert here.trace_ids() == there.trace_ids() == {mine.get_span_context().trace_id}


async def test_event_is_one_trace_in_both_processes(cluster: Cluster) -> None:
    here, there = Spans(), Spans()
    host = await traced(cluster, there)
    publisher = await cluster.host(tracer_provider=here.provider)
    await eventually(lambda: node_of(publisher).directory.agent_types("news"))
    await within(publisher.publish_message(Text("hi"), DefaultTopicId("news")))
    await within(publisher.stop_when_idle())
    await within(host.stop_when_idle())
    [producer], [consumer] = here.named("news/Text"), there.named("echo/Text")
    assert (producer.kind, consumer.kind) == (SpanKind.PRODUCER, SpanKind.CONSUMER)
    assert here.trace_ids() == there.trace_ids()


async def test_calls_without_a_common_span_are_traces_of_their_own(cluster: Cluster) -> None:
    here, there = Spans(), Spans()
    await traced(cluster, there)
    caller = await cluster.host(tracer_provider=here.provider)
    for _ in range(3):
        await within(caller.send_message(Text("hi"), agent("echo")))
    processes = there.named("echo/Text")
    assert len({span.get_span_context().trace_id for span in processes}) == 3  # type: ignore[union-attr]


async def test_receiver_without_a_tracer_still_handles_the_call(cluster: Cluster) -> None:
    here = Spans()
    _, caller = await cluster.host(Echo), await cluster.host(tracer_provider=here.provider)
    assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")


async def test_call_within_a_process_is_the_span_of_its_handler(cluster: Cluster) -> None:
    spans = Spans()
    runtime = await traced(cluster, spans)
    with spans.provider.get_tracer("test").start_as_current_span("mine") as mine:
        await within(runtime.send_message(Text("hi"), agent("echo")))
    [server] = spans.named("echo/Text")
    assert (server.kind, server.parent) == (SpanKind.SERVER, mine.get_span_context())


async def test_user_baggage_is_propagated(cluster: Cluster) -> None:
    here, there = Spans(), Spans()
    host = await traced(cluster, there)
    await BaggageReader.register(host, "reader", BaggageReader)
    caller = await cluster.host(tracer_provider=here.provider)
    token = context.attach(baggage.set_baggage("customer", "4711"))
    try:
        answer = await within(caller.send_message(Text("hi"), agent("reader")))
    finally:
        context.detach(token)
    assert answer == Text("4711")


async def test_span_around_start_is_not_the_parent_of_incoming_messages(cluster: Cluster) -> None:
    spans = Spans()
    with spans.provider.get_tracer("test").start_as_current_span("setup") as setup:
        await traced(cluster, spans)
    caller = await cluster.host()
    await within(caller.send_message(Text("hi"), agent("echo")))
    [server] = spans.named("echo/Text")
    assert server.parent is None
    assert server.get_span_context().trace_id != setup.get_span_context().trace_id  # type: ignore[union-attr]


async def test_spans_name_the_process_and_no_message_unless_asked(cluster: Cluster) -> None:
    quiet, telling = Spans(), Spans()
    for spans, style in ((quiet, "standard"), (telling, "with_messages")):
        runtime = cluster.make(tracer_provider=spans.provider, traces=style, placements={"echo": "local_first"})
        await Echo.register(runtime, "echo", Echo)
        await within(runtime.start())
        await within(runtime.send_message(Text("a secret"), agent("echo")))
        for span in spans.named("echo/Text"):
            assert span.attributes is not None
            assert span.attributes["service.instance.id"] == runtime.config.instance_id
    assert "a secret" not in "".join(span.to_json() for span in quiet.named(""))
    assert "a secret" in "".join(span.to_json() for span in telling.named(""))


async def test_span_of_a_cancelled_handler_is_marked_as_failed(cluster: Cluster) -> None:
    spans = Spans()
    host = cluster.make(tracer_provider=spans.provider, cancel_grace_s=0.0)
    await Patient.register(host, "patient", Patient)
    await within(host.start())
    caller = await cluster.host()
    with pytest.raises(CallTimeoutError):
        await within(caller.send_message(Text("hi"), agent("patient"), timeout_s=0.3))
    await eventually(lambda: spans.named("patient/Text"))
    [server] = spans.named("patient/Text")
    assert server.status.status_code is StatusCode.ERROR
    assert (server.attributes or {})["error.type"] == "CancelledError"


async def test_trace_that_is_not_sampled_stays_so_in_the_other_process(cluster: Cluster) -> None:
    here, there = Spans(TracerProvider(sampler=ParentBased(ALWAYS_OFF))), Spans()
    await traced(cluster, there)
    caller = await cluster.host(tracer_provider=here.provider)
    await within(caller.send_message(Text("hi"), agent("echo")))
    assert here.named("") == there.named("") == []
