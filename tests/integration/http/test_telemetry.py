"""What a chat leaves in the application's traces and log."""

import logging

import httpx
import pytest
from autogen_core import EVENT_LOGGER_NAME, AgentId, MessageContext, RoutedAgent, rpc
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http import shop
from tests.support.clusters import eventually, within
from tests.support.messages import Text
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app

pytestmark = pytest.mark.integration

TEXT = "Is this rash serious?"
PARENT = {"traceparent": f"00-{7:032x}-{8:016x}-01"}


async def say(client, protocol, chat, headers=None, text=TEXT):
    message = {"id": "m", "role": "user"}
    task = {"messageId": chat, "contextId": chat, "role": "ROLE_USER", "parts": [{"text": text}]}
    method, path, body = {
        "conversations": ("PUT", f"/{chat}/turns/m", {"text": text}),
        "ai-sdk": ("POST", "", {"id": chat, "messages": [message | {"parts": [{"type": "text", "text": text}]}]}),
        "ag-ui": ("POST", "", {"threadId": chat, "runId": "r", "messages": [message | {"content": text}]}),
        "a2a": ("POST", "", {"jsonrpc": "2.0", "id": 1, "method": "SendStreamingMessage", "params": {"message": task}}),
    }[protocol]
    headers = {"a2a-version": "1.0", **(headers or {})}
    (await client.request(method, f"/{protocol}/support{path}", json=body, headers=headers)).raise_for_status()


class TestTraces:
    @pytest.fixture
    def exporter(self):
        return InMemorySpanExporter()

    @pytest.fixture
    def provider(self, exporter):
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        return provider

    @pytest.fixture
    async def worker(self, cluster, store, provider):
        await shop.setup(runtime := await cluster.host(state=store, tracer_provider=provider))
        return runtime

    async def spans(self, exporter, outermost):
        def has_ended():
            spans = exporter.get_finished_spans()
            has_turn = any(span.name.endswith("Turn") and span.kind.name == "SERVER" for span in spans)
            return has_turn and any(span.name.endswith(outermost) for span in spans)

        await eventually(has_ended)
        spans = exporter.get_finished_spans()
        exporter.clear()
        return spans

    @pytest.mark.parametrize("protocol", ["conversations", "ai-sdk", "ag-ui", "a2a"])
    async def test_message_is_one_trace_that_continues_the_clients(self, cluster, serve, provider, exporter, protocol):
        client = await serve(await cluster.host(tracer_provider=provider))
        await client.get("/readyz")
        await say(client, protocol, "first", text="long" * 50_000)
        assert len({span.context.trace_id for span in await self.spans(exporter, protocol)}) == 1
        await say(client, protocol, "second", PARENT)
        assert {span.context.trace_id for span in await self.spans(exporter, protocol)} == {7}

    async def test_span_of_the_application_prevails_over_the_header(self, serve, worker, provider, exporter):
        def instrumented(app):
            async def outer(scope, receive, send):
                with provider.get_tracer("app").start_as_current_span(scope["type"]):
                    await app(scope, receive, send)

            return outer

        await say(await serve(worker, wrap=instrumented), "ai-sdk", "c", PARENT)
        spans = await self.spans(exporter, "http")
        assert len({span.context.trace_id for span in spans}) == 1
        assert [span.attributes for span in spans if span.name == "http"] == [{}]

    @pytest.mark.parametrize(("text", "code"), [("hi", 200), (7, 422), ("", 500)])
    async def test_span_of_a_request_has_its_outcome(self, cluster, worker, provider, exporter, text, code):
        await Parrot.register(worker, "parrot", lambda: Parrot(""))
        server = await cluster.host(tracer_provider=provider)
        await within(server.wait_for_agents("parrot"))
        app = create_app(server, agents=["parrot"], authenticate=lambda _: "ann")
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
            assert (await client.post("/agents/parrot/a/calls/Text", json={"content": text})).status_code == code
        [request] = [span for span in exporter.get_finished_spans() if span.name == "POST /agents"]
        expected = {"http.request.method": "POST", "http.route": "/agents", "http.response.status_code": code}
        assert request.attributes == expected | ({"error.type": "500"} if code == 500 else {})
        assert request.status.status_code.name == ("ERROR" if code == 500 else "UNSET")
        calls = [span.name for span in exporter.get_finished_spans() if span.kind.name == "CLIENT"]
        assert calls == ([] if code == 422 else ["parrot/Text"])


class Parrot(RoutedAgent):
    @rpc
    async def on_text(self, message: Text, ctx: MessageContext) -> str:
        return message.content[0]


class Echo(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        return message


async def test_event_log_has_the_messages_of_core_agents_only(cluster, worker, client, caplog):
    async def fail(*_):
        raise ValueError(TEXT)

    caplog.set_level(logging.INFO)
    await Echo.register(worker, "echo", lambda: Echo(""))
    await host(worker, PlainAgent(fail, "failing"), adapter=KeepingAdapter)
    await say(client, "ai-sdk", "c")
    assert TEXT in (await client.get("/ai-sdk/support/c")).text
    for caller in (worker, await cluster.host()):
        assert await within(caller.send_message(TEXT, AgentId("support", "plain"))) not in caplog.text
        with pytest.raises(ValueError, match=TEXT):
            await within(Conversation(caller, "failing", "c").send(TEXT))
        await within(caller.send_message("to a Core agent", AgentId("echo", "a")))
    assert (caplog.text.count(TEXT), caplog.text.count("to a Core agent")) == (0, 8)


async def test_event_log_has_conversations_on_request(worker, caplog):
    caplog.set_level(logging.DEBUG, logger=EVENT_LOGGER_NAME)
    await within(Conversation(worker, "support", "c").send(TEXT))
    assert TEXT in caplog.text


async def test_log_says_what_to_return_instead_of_an_integer_user_id(serve, caplog):
    client = await serve(authenticate=lambda _: 7)
    assert (await client.get("/conversations/support/c")).status_code == 500
    assert "type int: return the user's id as a string, such as str(user.id)" in caplog.text
