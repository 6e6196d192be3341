"""Providers that only stream, or that report no usage in a stream."""

import json
import threading
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from agent_framework import Agent as FrameworkAgent
from agent_framework import BaseChatClient, ChatResponse, ChatResponseUpdate, Content, Message
from autogen_agentchat.agents import AssistantAgent
from autogen_ext.models.openai import OpenAIChatCompletionClient
from langchain_core.language_models.fake_chat_models import GenericFakeChatModel
from langgraph.graph import START, MessagesState, StateGraph
from openai import AsyncOpenAI
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from zmqagents.conversations import Conversation, Usage, host

pytestmark = pytest.mark.integration


class Completions(BaseHTTPRequestHandler):
    """As in OpenAI's protocol, a stream reports usage only if the request asks for it."""

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        self.server.requests.append(request)
        if refusal := self.server.refusal_of(request):
            return self.respond(400, "application/json", json.dumps({"error": {"message": refusal}}))
        is_stream, message = request.get("stream"), {"role": "assistant", "content": "Hello."}
        choice = {"index": 0, "finish_reason": "stop", "delta" if is_stream else "message": message}
        body = {"id": "1", "object": "chat.completion", "model": "m", "created": 1, "choices": [choice]}
        if not is_stream or (self.server.counts_streams and request.get("stream_options", {}).get("include_usage")):
            body["usage"] = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}
        if is_stream:
            return self.respond(200, "text/event-stream", f"data: {json.dumps(body)}\n\ndata: [DONE]\n\n")
        return self.respond(200, "application/json", json.dumps(body))

    def respond(self, status, content_type, text):
        self.send_response(status)
        self.send_header("content-type", content_type)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def provider(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with HTTPServer(("127.0.0.1", 0), Completions) as server:
        server.requests, server.counts_streams, server.refusal_of = [], True, lambda _: None
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


@pytest.fixture
async def client(provider):
    async with AsyncOpenAI(api_key="none", base_url=f"http://127.0.0.1:{provider.server_port}/v1") as client:
        yield client


def pydantic_agent(client):
    return Agent(OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client)))


def framework_agent(client):
    """Its client makes the requests of the one in ``agent-framework-openai``, which is a package of its own."""

    def usage_of(response):
        usage = response.usage
        return usage and {"input_token_count": usage.prompt_tokens, "output_token_count": usage.completion_tokens}

    async def respond():
        response = await client.chat.completions.create(model="m", messages=[])
        messages = [Message("assistant", [response.choices[0].message.content])]
        return ChatResponse(messages=messages, usage_details=usage_of(response))

    async def updates():
        options = {"stream": True, "stream_options": {"include_usage": True}}
        async for chunk in await client.chat.completions.create(model="m", messages=[], **options):
            usage = [Content.from_usage(usage_of(chunk))] if chunk.usage else []
            text = Content.from_text(chunk.choices[0].delta.content)
            yield ChatResponseUpdate(role="assistant", contents=[text, *usage])

    class Client(BaseChatClient):
        def _inner_get_response(self, *, stream, **_):
            return self._build_response_stream(updates()) if stream else respond()

    return FrameworkAgent(Client())


async def chat_with(runtime, agent, **options):
    name = f"agent{uuid.uuid4().hex}"
    await host(runtime, agent, name=name, **options)
    return Conversation(runtime, name, "ann")


async def submitted(chat):
    return await (await chat.submit("Hi")).result()


streamed_by_the_host = pytest.mark.parametrize("build", [pydantic_agent, framework_agent])


@streamed_by_the_host
async def test_forced_stream_counts_its_tokens(there, provider, client, build, caplog):
    assert (await submitted(await chat_with(there, build(client)))).usage == Usage(100, 10)
    assert provider.requests[0]["stream"]
    assert "usage" not in caplog.text


@streamed_by_the_host
async def test_forced_stream_without_usage_names_the_option_once(there, provider, client, build, caplog):
    provider.counts_streams = False
    chat = await chat_with(there, build(client))
    assert [(await submitted(chat)).usage for _ in range(2)] == [Usage(), Usage()]
    assert (await submitted(await chat_with(there, build(client), stream=False))).usage == Usage(100, 10)
    assert caplog.text.count("pass stream=False to host()") == 1


@streamed_by_the_host
async def test_send_streams_if_the_provider_accepts_nothing_else(there, provider, client, build):
    provider.refusal_of = lambda request: not request.get("stream") and "This model only supports stream mode"
    response = await (await chat_with(there, build(client))).send("Hi")
    assert (response.text, response.usage) == ("Hello.", Usage(100, 10))


@streamed_by_the_host
async def test_send_makes_no_second_request_after_another_refusal(there, provider, client, build):
    provider.refusal_of = lambda _: "The upstream model is gone"
    with pytest.raises(Exception, match="is gone"):
        await (await chat_with(there, build(client))).send("Hi")
    assert len(provider.requests) == 1


async def test_error_of_a_graphs_model_that_only_streams_names_the_option(there):
    class Streaming(GenericFakeChatModel):
        def _generate(self, *_, **__):
            raise ValueError("This model only supports stream mode")

    async def respond(state):
        return {"messages": [await Streaming(messages=iter(())).ainvoke(state["messages"])]}

    chat = await chat_with(there, StateGraph(MessagesState).add_node(respond).add_edge(START, "respond").compile())
    with pytest.raises(ValueError, match="only supports") as raised:
        await chat.send("Hi")
    assert "streaming=True" in raised.value.__notes__[0]


@pytest.mark.filterwarnings("ignore:Resolved model mismatch")
@pytest.mark.parametrize("streams", [False, True])
async def test_agentchat_agent_decides_on_its_stream_and_its_options(there, provider, client, streams, caplog):
    provider.refusal_of = lambda request: "stream_options" in request and "Unknown parameter"
    info = {"vision": False, "function_calling": False, "json_output": False, "structured_output": False, "family": ""}
    model = OpenAIChatCompletionClient(model="m", api_key="none", base_url=str(client.base_url), model_info=info)
    try:
        response = await submitted(await chat_with(there, AssistantAgent("poet", model, model_client_stream=streams)))
    finally:
        await model.close()
    assert (response.text, response.usage) == ("Hello.", Usage() if streams else Usage(100, 10))
    assert ("stream_options={'include_usage': True}" in caplog.text) == streams
