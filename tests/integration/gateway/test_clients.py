"""How a gateway treats reconnecting clients, non-Python workers and invalid clients."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler
from autogen_ext.runtimes.grpc.protos import agent_worker_pb2 as pb2
from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import StringValue

from tests.integration.gateway.grpc_clients import Client, DotnetClient
from tests.support.agents import Counter, Echo, agent
from tests.support.certificates import self_signed
from tests.support.clusters import Cluster, eventually, instance_of, node_of, within
from tests.support.gateways import GatewayOfTest, make_worker, reconnect, stop_worker
from tests.support.lines import new_line
from tests.support.messages import Text
from zmqagents import BackpressureError, PeerLost, SerializationError

pytestmark = pytest.mark.integration


TOKEN = "a-token-of-this-test"


class Shout(RoutedAgent):
    """Speaks Protobuf."""

    def __init__(self) -> None:
        super().__init__("shouts")
        self.heard: list[str] = []

    @message_handler
    async def on_text(self, message: StringValue, ctx: MessageContext) -> StringValue:
        if message.value == "fail":
            raise ValueError("asked to fail")
        self.heard.append(message.value)
        return StringValue(value=message.value.upper())


@pytest.fixture
async def gateway(cluster: Cluster) -> AsyncIterator[GatewayOfTest]:
    """Not started yet."""
    async with contextlib.AsyncExitStack() as stack:
        yield GatewayOfTest(cluster, stack)


@contextlib.asynccontextmanager
async def opened[ClientT: Client](client: ClientT) -> AsyncIterator[ClientT]:
    """The client with its channel open; closed with the block."""
    try:
        await client.open()
        yield client
    finally:
        await client.close()


async def refusal(client: Client) -> tuple[grpc.StatusCode, str]:
    """How the gateway ends the client's connection."""
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        while True:
            await client.read()
    return raised.value.code(), raised.value.details() or ""


# -- .NET --------------------------------------------------------------------------------------------------------------


async def test_dotnet_worker_calls_and_is_called_publishes_and_receives(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host(Shout)
    await process.add_subscription(TypeSubscription("to-python", "shout"))
    await gateway.start()
    async with opened(DotnetClient(gateway.address)) as dotnet:
        await dotnet.register("dotnet", "to-dotnet")
        assert await dotnet.call("shout", "hi") == "HI"
        await within(process.wait_for_agents("dotnet"))
        call = asyncio.ensure_future(process.send_message(StringValue(value="hello"), agent("dotnet")))
        assert await dotnet.serve() == "hello"
        assert await within(call) == StringValue(value="HELLO")

        await eventually(lambda: node_of(process).directory.agent_types("to-dotnet"))
        await process.publish_message(StringValue(value="news"), TopicId("to-dotnet", "default"))
        assert await dotnet.hear() == "news"
        await dotnet.publish("to-python", "more news")
        await eventually(lambda: instance_of(process, "shout/default").heard == ["hi", "more news"])


async def test_dotnet_worker_is_sent_nothing_that_would_end_its_connection(
    cluster: Cluster, gateway: GatewayOfTest, caplog: pytest.LogCaptureFixture
) -> None:
    process = await cluster.host(Shout)
    await gateway.start()
    async with opened(DotnetClient(gateway.address)) as dotnet:
        await dotnet.register("dotnet", "to-dotnet")
        await within(process.wait_for_agents("dotnet"))
        with pytest.raises(
            SerializationError,
            match="reads 'Text' as application/x-protobuf; this process writes it as application/json",
        ):
            await within(process.send_message(Text("JSON"), agent("dotnet")))
        await dotnet.start_call("shout", "fail")
        await eventually(
            lambda: "AutoGen's .NET runtime can't receive errors: ValueError: asked to fail" in caplog.text
        )
        assert await dotnet.call("shout", "hi") == "HI"


async def test_worker_lists_only_its_own_subscriptions(gateway: GatewayOfTest) -> None:
    exact = pb2.TypeSubscription(topic_type="news", agent_type="reader")
    by_prefix = pb2.TypePrefixSubscription(topic_type_prefix="sport.", agent_type="fan")
    own = [pb2.Subscription(id="1", typeSubscription=exact), pb2.Subscription(id="2", typePrefixSubscription=by_prefix)]
    await gateway.start()
    async with opened(DotnetClient(gateway.address)) as worker, opened(DotnetClient(gateway.address)) as other:
        await other.register("other", "weather")
        for subscription in own:
            await worker.ask("AddSubscription", pb2.AddSubscriptionRequest(subscription=subscription))
        response = await worker.ask("GetSubscriptions", pb2.GetSubscriptionsRequest())
    assert list(pb2.GetSubscriptionsResponse.FromString(response).subscriptions) == own


# -- who comes back ----------------------------------------------------------------------------------------------------


async def test_disconnected_worker_keeps_its_registrations(cluster: Cluster, gateway: GatewayOfTest) -> None:
    process = await cluster.host()
    await gateway.start()
    async with new_line() as line:
        line.target = int(gateway.address.rpartition(":")[2])
        worker = await make_worker(f"127.0.0.1:{line.port}", Echo)
        try:
            assert await within(process.send_message(Text("before"), agent("echo"))) == Text("before")
            await eventually(line.cut)
            await reconnect(worker)
            assert await within(process.send_message(Text("after"), agent("echo"))) == Text("after")
        finally:
            await stop_worker(worker)


async def test_newer_connection_with_the_same_client_id_replaces_the_older(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host()
    await gateway.start()
    async with opened(DotnetClient(gateway.address)) as older:
        await older.register("dotnet", "news")
        newer = DotnetClient(gateway.address, older.client_id)
        async with opened(newer):
            code, text = await refusal(older)
            assert (code, text) == (grpc.StatusCode.ABORTED, "replaced by a new connection with this client-id")
            call = asyncio.ensure_future(process.send_message(StringValue(value="hi"), agent("dotnet")))
            assert await newer.serve() == "hi"
            assert await within(call) == StringValue(value="HI")


async def test_type_belongs_to_one_worker_until_that_has_gone(cluster: Cluster, gateway: GatewayOfTest) -> None:
    await gateway.start()
    first, second = await gateway.worker(Echo), await gateway.worker()
    with pytest.raises(grpc.aio.AioRpcError, match="Agent type echo already registered with client"):
        await Echo.register(second, "echo", Echo)
    await stop_worker(first)
    third = await gateway.worker(Echo)
    assert await within(third.send_message(Text("hi"), agent("echo"))) == Text("hi")


async def test_worker_shares_a_type_with_processes_and_places_it_as_they_do(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    process = await cluster.host(Echo, placements={"echo": "least_loaded"})
    await gateway.start()
    worker = await gateway.worker(Echo)
    await within(process.wait_for_agents("echo", 2))
    assert {hosted.policy for peer in process.peers() for hosted in peer.hosted} == {"least_loaded"}
    assert await within(worker.send_message(Text("hi"), agent("echo"))) == Text("hi")


async def test_worker_cannot_share_a_type_whose_agents_migrate_with_state(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    await cluster.host(Counter, placements={"counter": "rebalance"})
    await gateway.start()
    worker = await gateway.worker()
    with pytest.raises(grpc.aio.AioRpcError, match="agents of gRPC workers can't migrate their state: use 'by_key'"):
        await Counter.register(worker, "counter", Counter)


# -- who is none -------------------------------------------------------------------------------------------------------


async def test_client_that_sends_garbage_gets_an_error_and_affects_no_other(
    cluster: Cluster, gateway: GatewayOfTest
) -> None:
    await gateway.start()
    worker = await gateway.worker(Echo)
    async with opened(Client(gateway.address)) as client:
        await client.write(b"")  # a message without content
        request = pb2.RpcRequest(request_id="1", target=pb2.AgentId(type="no type", key="x"))
        await client.write(pb2.Message(request=request).SerializeToString())
        assert "ValueError: Invalid agent type" in (await client.read()).response.error
        await client.write(pb2.Message(response=pb2.RpcResponse(request_id="7")).SerializeToString())
        await client.write(b"\xff\xff\xff")
        assert await refusal(client) == (
            grpc.StatusCode.INVALID_ARGUMENT,
            "not a valid message in AutoGen's gRPC protocol",
        )
    assert await within(worker.send_message(Text("hi"), agent("echo"))) == Text("hi")


@pytest.mark.parametrize(
    ("request_", "text"),
    [
        (pb2.RegisterAgentTypeRequest(type="no type"), "Invalid agent type"),
        (pb2.AddSubscriptionRequest(), "neither a topic type nor a prefix"),
        (pb2.RemoveSubscriptionRequest(id="unknown"), "Subscription does not exist"),
    ],
    ids=["RegisterAgent", "AddSubscription", "RemoveSubscription"],
)
async def test_invalid_registration_is_refused(
    cluster: Cluster, gateway: GatewayOfTest, request: pytest.FixtureRequest, request_: Message, text: str
) -> None:
    await gateway.start()
    async with opened(Client(gateway.address)) as client:
        with pytest.raises(grpc.aio.AioRpcError, match=text) as raised:
            await client.ask(request.node.callspec.id, request_)
        assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_client_that_never_reads_slows_its_callers_alone(
    cluster: Cluster, gateway: GatewayOfTest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zmqagents.gateway.worker.MAX_WAITING_BYTES", 1 << 20)
    monkeypatch.setattr("zmqagents.gateway.worker.SEND_S", 0.2)
    process = await cluster.host(Echo)
    await gateway.start()
    worker = await gateway.worker()
    async with opened(Client(gateway.address)) as client:
        await client.ask("RegisterAgent", pb2.RegisterAgentTypeRequest(type="deaf"))
        await within(process.wait_for_agents("deaf"))
        calls = [asyncio.ensure_future(process.send_message(Text("x" * 100_000), agent("deaf"))) for _ in range(100)]
        done, _ = await within(asyncio.wait(calls, return_when=asyncio.FIRST_COMPLETED))
        assert isinstance(done.pop().exception(), BackpressureError)
        assert await within(worker.send_message(Text("hi"), agent("echo"))) == Text("hi")
        await gateway.stop()
    outcomes = await within(asyncio.gather(*calls, return_exceptions=True))
    assert set(map(type, outcomes)) == {BackpressureError, PeerLost}


async def test_every_call_that_arrives_while_the_gateway_stops_ends(cluster: Cluster, gateway: GatewayOfTest) -> None:
    await cluster.host(Echo)
    await gateway.start()
    text = pb2.Payload(data_type="Text", data_content_type="application/json", data=b'{"content": "hi"}')
    request = pb2.RpcRequest(target=pb2.AgentId(type="echo", key="x"), payload=text)
    ended: dict[str, str] = {}

    async def send(number: int) -> None:
        request.request_id = str(number)
        await client.write(pb2.Message(request=request).SerializeToString())

    async def read() -> None:
        while True:
            response = (await client.read()).response
            ended[response.request_id] = response.error

    async with opened(Client(gateway.address)) as client:
        reading = asyncio.ensure_future(read())
        await send(1)
        await eventually(lambda: ended)
        stopping, sent = asyncio.ensure_future(gateway.stop()), 1
        while not any("before it had read the call" in error for error in ended.values()):
            sent += 1
            await send(sent)
        await within(stopping)
        with pytest.raises(grpc.aio.AioRpcError, match="stopped"):
            await within(reading)
    assert len(ended) == sent
    assert {error for error in ended.values() if "the gateway was stopped" not in error} <= {""}


# -- who may -----------------------------------------------------------------------------------------------------------


async def test_gateway_with_a_token_admits_only_clients_that_send_it(cluster: Cluster, gateway: GatewayOfTest) -> None:
    await gateway.start(token=TOKEN)
    worker = await gateway.worker(Echo, extra_grpc_config=[("grpc.secondary_user_agent", TOKEN)])
    assert await within(worker.send_message(Text("hi"), agent("echo"))) == Text("hi")
    async with opened(Client(gateway.address, authorization=f"Bearer {TOKEN}")) as client:
        await client.ask("RegisterAgent", pb2.RegisterAgentTypeRequest(type="mine"))
    strangers = [
        Client(gateway.address),
        Client(gateway.address, authorization="Bearer another"),
        Client(gateway.address, user_agent=TOKEN[:-1]),
    ]
    for one in strangers:
        async with opened(one) as stranger:
            code, _ = await refusal(stranger)
            assert code is grpc.StatusCode.UNAUTHENTICATED


async def test_client_connects_by_tls_where_the_gateway_has_a_certificate(
    cluster: Cluster, gateway: GatewayOfTest, tmp_path: Path
) -> None:
    cert, key = self_signed(tmp_path)
    await gateway.start(cert=str(cert), tls_key=str(key))
    async with opened(Client(gateway.address, certificate=cert.read_bytes())) as client:
        await client.ask("RegisterAgent", pb2.RegisterAgentTypeRequest(type="mine"))
    async with opened(Client(gateway.address)) as plain:
        code, _ = await refusal(plain)
        assert code is grpc.StatusCode.UNAVAILABLE


async def test_client_without_an_id_is_refused(cluster: Cluster, gateway: GatewayOfTest) -> None:
    await gateway.start()
    async with opened(Client(gateway.address, client_id="")) as nameless:
        code, text = await refusal(nameless)
        assert code is grpc.StatusCode.INVALID_ARGUMENT
        assert text.startswith("client-id metadata not found")


async def test_gateway_enforces_its_worker_limit(cluster: Cluster, gateway: GatewayOfTest) -> None:
    await gateway.start(max_workers=1)
    await gateway.worker()
    async with opened(Client(gateway.address)) as surplus:
        assert await refusal(surplus) == (
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "this gateway is at its limit of 1 workers (--max-workers)",
        )
