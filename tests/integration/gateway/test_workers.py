"""AutoGen's own gRPC workers as cluster members, through a gateway."""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator

import grpc
import pytest
from autogen_core import (
    CancellationToken,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
)
from autogen_core.exceptions import UndeliverableException
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import zmqagents.gateway.worker as gateway_worker
from tests.support.agents import Counter, Echo, Patient, agent
from tests.support.clusters import (
    DEADLINE_S,
    Cluster,
    activated,
    eventually,
    joined_peers,
    node_of,
    within,
)
from tests.support.gateways import GatewayOfTest
from tests.support.messages import Number, Text
from tests.support.processes import Launch
from zmqagents import CallTimeoutError, MessageTooLargeError, PeerLost, RemoteCallError, ZmqAgentRuntime
from zmqagents.driver import Driver
from zmqagents.http import user_key

pytestmark = pytest.mark.integration

LARGE = "x" * 5_000_000  # over gRPC's limit for what is received, which is 4 MiB
NEWS = TopicId("news", "eu")
ANN = user_key("ann", "k")


class Named(RoutedAgent):
    """Answers with its id."""

    def __init__(self) -> None:
        super().__init__("tells its id")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        if message.content == "fail":
            raise KeyError("no such thing")
        return Text(f"{self.id} for {ctx.sender}")


class Mute(RoutedAgent):
    """Answers with nothing, which AutoGen's gRPC workers don't send."""

    def __init__(self) -> None:
        super().__init__("says nothing")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        pass


class Listener(RoutedAgent):
    """Keeps the events that it gets."""

    heard: list[tuple[str, str]] = []  # noqa: RUF012 - of all instances: a worker makes them by itself

    def __init__(self) -> None:
        super().__init__("listens")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.heard.append((str(self.id), message.content))


class Reader(Listener):
    """Another type of listener."""


@pytest.fixture
async def gateway(cluster: Cluster) -> AsyncIterator[GatewayOfTest]:
    """Not started yet."""
    Listener.heard.clear()
    async with contextlib.AsyncExitStack() as stack:
        yield GatewayOfTest(cluster, stack)


async def hosted(runtime: ZmqAgentRuntime, *agent_types: str) -> None:
    """Return once others host these types."""
    for agent_type in agent_types:
        await within(runtime.wait_for_agents(agent_type))


# -- calls -------------------------------------------------------------------------------------------------------------


async def test_workers_and_processes_call_each_others_agents_by_key(cluster: Cluster, gateway: GatewayOfTest) -> None:
    process = await cluster.host(Echo)
    await gateway.start()
    host, caller = await gateway.worker(Named), await gateway.worker()
    for runtime in (process, caller, host):
        for key in ("a", "b"):
            asked = runtime.send_message(Text("who"), agent("named", key), sender=agent("me", key))
            assert await within(asked) == Text(f"named/{key} for me/{key}")
    assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")
    assert {type_ for peer in process.peers() for type_ in peer.agent_types} == {"named"}


async def test_responses_reach_their_callers_though_workers_use_the_same_request_ids(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    await gateway.start()
    await gateway.worker(Echo)
    callers = [await gateway.worker() for _ in range(3)]
    calls = [(caller, f"{name}-{number}") for name, caller in enumerate(callers) for number in range(700)]
    asked = [caller.send_message(Text(text), agent("echo")) for caller, text in calls]
    answers = await within(asyncio.gather(*asked))
    assert answers == [Text(text) for _, text in calls]


async def test_exceptions_of_handlers_reach_callers_on_both_sides(cluster: Cluster, gateway: GatewayOfTest) -> None:
    class Broken(Named):
        """The same, in another process."""

    process = await cluster.host(Broken)
    await gateway.start()
    worker = await gateway.worker(Named)
    with pytest.raises(RemoteCallError, match="no such thing") as raised:
        await within(process.send_message(Text("fail"), agent("named")))
    assert "grpc-" in (raised.value.peer or "")
    with pytest.raises(Exception, match="KeyError: 'no such thing'"):
        await within(worker.send_message(Text("fail"), agent("broken")))
    with pytest.raises(Exception, match=r"UndeliverableException|AgentNotFound"):
        await within(worker.send_message(Text("fail"), agent("nobody")))


async def test_call_that_a_worker_never_answers_ends_with_an_error_that_says_why(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host()
    await gateway.start(answer_timeout_s=0.1)
    worker = await gateway.worker(Mute)
    with pytest.raises(CallTimeoutError, match=r"mute/default in grpc-.* returns None"):
        await within(process.send_message(Text("hi"), agent("mute")))
    with pytest.raises(Exception, match=r"CallTimeoutError: .* returns None"):
        await within(worker.send_message(Text("hi"), agent("mute")))


async def test_cancelled_call_ends_at_once_and_its_late_response_is_harmless(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host()
    await gateway.start()
    worker = await gateway.worker(Patient)
    token = CancellationToken()
    call = asyncio.ensure_future(process.send_message(Text("1"), agent("patient"), cancellation_token=token))
    patient = await within(_instance(worker, "patient"))
    await within(patient.begun.wait())
    token.cancel()
    with pytest.raises(asyncio.CancelledError):
        await within(call)
    patient.go_on.set()
    assert await within(process.send_message(Text("2"), agent("patient"))) == Text("2")


async def _instance(worker: object, agent_type: str) -> Patient:
    """The agent in the worker, once it is made."""
    made: dict[object, Patient] = worker._instantiated_agents  # type: ignore[attr-defined]
    await eventually(lambda: agent(agent_type) in made)
    return made[agent(agent_type)]


# -- large messages ----------------------------------------------------------------------------------------------------


async def test_message_over_grpcs_limit_arrives_at_a_process_and_is_refused_where_a_worker_could_not_read_it(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    class Size(Echo):
        """Answers with how much it was sent."""

        @message_handler
        async def on_text(self, message: Text, ctx: MessageContext) -> Number:  # type: ignore[override]
            return Number(len(message.content))

    process = await cluster.host(Size, Echo)
    await gateway.start()
    worker = await gateway.worker(Patient)
    assert await within(worker.send_message(Text(LARGE), agent("size"))) == Number(len(LARGE))
    with pytest.raises(Exception, match="over the limit of"):
        await within(worker.send_message(Text(LARGE), agent("echo")))
    with pytest.raises(Exception, match=r"MessageTooLargeError: .* over the limit of"):
        await within(worker.send_message(Text(LARGE), agent("patient")))
    with pytest.raises(MessageTooLargeError, match="--max-message of a gateway"):
        await within(process.send_message(Text(LARGE), agent("patient")))
    assert await within(worker.send_message(Text("still here"), agent("echo"))) == Text("still here")


async def test_large_messages_pass_in_both_directions_where_gateway_and_workers_allow_them(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host(Named)
    await gateway.start(max_message_bytes=16 << 20)
    allowed = [("grpc.max_receive_message_length", 16 << 20)]
    worker = await gateway.worker(Echo, extra_grpc_config=allowed)
    await hosted(process, "echo")
    for caller in (process, worker):
        assert await within(caller.send_message(Text(LARGE), agent("echo"))) == Text(LARGE)


# -- events ------------------------------------------------------------------------------------------------------------


async def test_event_reaches_every_subscriber_once_wherever_it_was_published(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host(Listener)
    await process.add_subscription(TypeSubscription("news", "listener"))
    await gateway.start()
    workers = [await gateway.worker(Reader), await gateway.worker(Patient, Mute)]
    await workers[0].add_subscription(TypeSubscription("news", "reader"))
    await eventually(lambda: len(node_of(process).directory.agent_types("news")) == 2)
    for number, runtime in enumerate((process, *workers)):
        await within(runtime.publish_message(Text(f"from {number}"), NEWS))
        await eventually(lambda count=number: len(Listener.heard) == 2 * count + 2)  # type: ignore[misc]
    expected = [(f"{name}/eu", f"from {number}") for number in range(3) for name in ("listener", "reader")]
    assert sorted(Listener.heard) == sorted(expected)


async def test_events_of_a_worker_arrive_in_order(cluster: Cluster, gateway: GatewayOfTest) -> None:
    process = await cluster.host(Listener)
    await process.add_subscription(TypeSubscription("news", "listener"))
    await gateway.start()
    worker = await gateway.worker()
    for number in range(500):
        await worker.publish_message(Text(str(number)), NEWS)
    await eventually(lambda: len(Listener.heard) == 500)
    assert Listener.heard == [("listener/eu", str(number)) for number in range(500)]


# -- users' keys -------------------------------------------------------------------------------------------------------


async def test_worker_without_a_login_takes_no_part_in_users_calls(cluster: Cluster, gateway: GatewayOfTest) -> None:
    process = await cluster.host(Echo)
    await gateway.start(no_login=True)
    worker = await gateway.worker(Named)
    await hosted(process, "named")
    for recipient, sender in [(agent("echo", ANN), None), (agent("echo"), agent("named", ANN))]:
        with pytest.raises(Exception, match=r"PermissionError: .* set ZMQAGENTS_GATEWAY_TOKEN"):
            await within(worker.send_message(Text("hi"), recipient, sender=sender))
    with pytest.raises(PermissionError, match="ZMQAGENTS_GATEWAY_TOKEN"):
        await within(process.send_message(Text("secret"), agent("named", ANN)))


@pytest.mark.parametrize("classes", [(Reader,), (Reader, Listener)], ids=["another's type", "shared type"])
async def test_worker_without_a_login_neither_hears_nor_sends_nor_routes_users_events(
    cluster: Cluster, gateway: GatewayOfTest, classes: tuple[type[RoutedAgent], ...]
) -> None:
    process = await cluster.host(Listener)
    await process.add_subscription(TypeSubscription("orders", "listener"))
    await gateway.start(no_login=True)
    worker = await gateway.worker(*classes)
    await worker.add_subscription(TypeSubscription("alerts", "listener"))
    await worker.add_subscription(TypeSubscription("news", "reader"))
    await eventually(lambda: "reader" in node_of(process).directory.agent_types("news"))
    for number in range(8):  # some of a shared type's agents are in each process
        await within(process.publish_message(Text("secret"), TopicId("news", f"{ANN}{number}")))
        await within(process.publish_message(Text("secret"), TopicId("alerts", f"{ANN}{number}")))
        await within(worker.publish_message(Text("forged"), TopicId("orders", f"{ANN}{number}")))
    for runtime, source in [(process, "eu"), (worker, "us")]:
        for topic_type in ("news", "alerts"):
            await within(runtime.publish_message(Text("public"), TopicId(topic_type, source)))
    public = {(f"{name}/{source}", "public") for name in ("listener", "reader") for source in ("eu", "us")}
    await eventually(lambda: public <= set(Listener.heard))
    assert set(Listener.heard) == public


async def test_worker_with_the_token_reaches_users_keys(cluster: Cluster, gateway: GatewayOfTest) -> None:
    process, token = await cluster.host(Echo), "a-token-of-this-test"
    await gateway.start(token=token)
    worker = await gateway.worker(Reader, extra_grpc_config=[("grpc.secondary_user_agent", token)])
    await worker.add_subscription(TypeSubscription("news", "reader"))
    await eventually(lambda: node_of(process).directory.agent_types("news"))
    assert await within(worker.send_message(Text("hi"), agent("echo", ANN))) == Text("hi")
    await within(process.publish_message(Text("hi"), TopicId("news", ANN)))
    await eventually(lambda: Listener.heard == [(f"reader/{ANN}", "hi")])


# -- departures --------------------------------------------------------------------------------------------------------


async def test_events_published_before_the_gateway_is_stopped_are_handled(
    cluster: Cluster, gateway: GatewayOfTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_worker, "QUIET_S", 1.0)  # for a busy machine
    monkeypatch.setattr(gateway_worker, "FLUSH_S", DEADLINE_S)
    process = await cluster.host(Counter)
    await process.add_subscription(TypeSubscription(NEWS.type, "counter"))
    await gateway.start()
    worker = await gateway.worker()
    assert await within(worker.send_message(Number(0), agent("counter"))) == Number(0)
    for _ in range(1_000):
        await worker.publish_message(Number(1), NEWS)
    await gateway.stop()
    counter = await activated(process, f"counter/{NEWS.source}")
    await eventually(lambda: counter.total == 1_000)


async def test_worker_leaves_even_if_its_last_events_use_the_whole_drain_time(
    cluster: Cluster, gateway: GatewayOfTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_worker, "STOP_S", 0.0)
    process = await cluster.host()
    await gateway.start()
    await gateway.worker(Counter)
    await hosted(process, "counter")
    await gateway.stop()
    await eventually(lambda: not process.peers())


async def test_worker_call_may_finish_while_the_stopping_gateway_refuses_new_workers(
    cluster: Cluster, gateway: GatewayOfTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gateway_worker, "STOP_S", DEADLINE_S)
    monkeypatch.setattr(gateway_worker, "QUIET_S", 0.0)  # the call is all that it waits for
    process = await cluster.host(Patient)
    await gateway.start()
    worker = await gateway.worker()
    call = asyncio.ensure_future(worker.send_message(Text("hi"), agent("patient")))
    patient = await within(process.try_get_underlying_agent_instance(agent("patient"), Patient))
    await within(patient.begun.wait())
    stopping = asyncio.ensure_future(gateway.stop())
    with pytest.raises(grpc.aio.AioRpcError, match="the gateway was stopped"):
        await gateway.worker(Echo)
    patient.go_on.set()
    assert await within(call) == Text("hi")
    await within(stopping)


async def test_events_that_come_too_late_are_counted_in_the_log(
    cluster: Cluster, gateway: GatewayOfTest, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(gateway_worker, "STOP_S", DEADLINE_S)
    monkeypatch.setattr(gateway_worker, "QUIET_S", 0.0)
    process = await cluster.host()
    await gateway.start()
    publisher, busy = await gateway.worker(), await gateway.worker(Patient)
    call = asyncio.ensure_future(process.send_message(Text("hi"), agent("patient")))
    patient = await within(_instance(busy, "patient"))
    await within(patient.begun.wait())
    stopping = asyncio.ensure_future(gateway.stop())
    await eventually(lambda: joined_peers(process) == 2)  # the gateway, and the worker that is busy
    for _ in range(5):
        await publisher.publish_message(Text("late"), NEWS)
    with pytest.raises(Exception, match="the gateway was stopped"):
        await within(publisher.send_message(Text("all read"), agent("patient")))
    patient.go_on.set()
    assert await within(call) == Text("hi")
    await within(stopping)
    assert "5 events of grpc-" in caplog.text


async def test_events_of_a_worker_that_has_gone_reach_a_subscriber_that_paused(
    cluster: Cluster, gateway: GatewayOfTest, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    leaving = asyncio.Event()
    wait_acknowledged = Driver.wait_acknowledged

    async def notifying(self: Driver, timeout_s: float) -> bool:
        leaving.set()
        return await wait_acknowledged(self, timeout_s)

    monkeypatch.setattr(gateway_worker, "DRAIN_S", 0.0)
    monkeypatch.setattr(Driver, "wait_acknowledged", notifying)
    patient = gateway.member = {"zmtp_heartbeat_s": DEADLINE_S}  # else who stands still for long is dead
    process = await cluster.host(Echo, **patient)
    others = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints()}
    subscriber = await launch("member", **others, agents=["listener"])
    await hosted(process, "listener")
    await gateway.start()
    worker = await gateway.worker()
    await worker.publish_message(Text("first"), TopicId("default", "default"))
    await subscriber.report("event")
    subscriber.signal(signal.SIGSTOP)
    for number in range(200):
        await worker.publish_message(Text(str(number)), TopicId("default", "default"))
    assert await within(worker.send_message(Text("all read"), agent("echo"))) == Text("all read")
    await within(worker.stop())
    await within(leaving.wait())
    subscriber.signal(signal.SIGCONT)
    heard = await subscriber.all_reports("event", 200)
    assert [event["text"] for event in heard] == [str(number) for number in range(200)]


async def test_callers_of_a_killed_worker_get_peer_lost(
    cluster: Cluster, gateway: GatewayOfTest, launch: Launch
) -> None:
    process = await cluster.host(discovery_timeout_s=0.2)
    await gateway.start()
    caller = await gateway.worker()
    worker = await launch("grpc_worker", address=gateway.address)
    await worker.report("started")
    await hosted(process, "patient")
    calls = [asyncio.ensure_future(one.send_message(Text("hi"), agent("patient"))) for one in (process, caller)]
    await worker.all_reports("begun", 2)
    worker.kill()
    with pytest.raises(PeerLost, match=r"grpc-.* disconnected while it was handling a call to patient/default"):
        await within(calls[0])
    with pytest.raises(Exception, match="PeerLost: grpc-"):
        await within(calls[1])
    await eventually(lambda: "patient" not in {name for peer in process.peers() for name in peer.agent_types})
    with pytest.raises(UndeliverableException):
        await within(process.send_message(Text("hi"), agent("patient")))


async def test_callers_of_a_worker_that_was_cut_off_get_peer_lost(
    cluster: Cluster, gateway: GatewayOfTest, launch: Launch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqagents.gateway.gateway.PING_EVERY_MS", 1_000)
    monkeypatch.setattr("zmqagents.gateway.gateway.PING_TIMEOUT_MS", 5_000)
    process = await cluster.host()
    await gateway.start()
    worker = await launch("grpc_worker", address=gateway.address)
    await worker.report("started")
    call = asyncio.ensure_future(process.send_message(Text("hi"), agent("patient")))
    await worker.report("begun")
    worker.signal(signal.SIGSTOP)  # its connection stays, and is silent, as if a cable had been pulled
    with pytest.raises(PeerLost):
        await within(call)


async def test_trace_continues_through_the_gateway_in_every_direction(cluster, gateway):
    def span_of(name):
        return next((span for span in exporter.get_finished_spans() if span.name.startswith(name)), None)

    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    native = await cluster.host(Echo, tracer_provider=provider)
    await gateway.start()
    caller = await gateway.worker(Mute, tracer_provider=provider)
    callee = await gateway.worker(Listener, tracer_provider=provider)
    await within(callee.add_subscription(TypeSubscription("news", "listener")))
    await within(Named.register(callee, "named", Named))
    for send, recipient, name in [
        (caller.send_message, agent("named"), "autogen process named"),
        (caller.send_message, agent("echo"), "echo/Text"),
        (native.send_message, agent("named"), "autogen process named"),
        (native.publish_message, NEWS, "autogen process listener"),
    ]:
        exporter.clear()
        with provider.get_tracer("test").start_as_current_span("order") as order:
            await within(send(Text("hi"), recipient))
        await eventually(lambda name=name: span_of(name))
        contexts = [span_of(name).context, *(link.context for link in span_of(name).links)]
        assert order.context.trace_id in {context.trace_id for context in contexts}
