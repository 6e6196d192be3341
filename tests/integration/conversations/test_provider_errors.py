"""The manual's recipes retry what may pass, and wait as long as the provider asks. The clients are real."""

import asyncio
import importlib
import re
from contextlib import closing, suppress

import anthropic
import pytest
from agent_framework import Agent as FrameworkAgent
from agent_framework import BaseChatClient, ChatResponseUpdate
from agent_framework.exceptions import ChatClientException
from autogen_agentchat.agents import AssistantAgent
from autogen_ext.models.openai import OpenAIChatCompletionClient
from langchain.agents import create_agent
from langchain_anthropic import ChatAnthropic
from pydantic_ai import Agent
from pydantic_ai.models.anthropic import AnthropicModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.anthropic import AnthropicProvider
from pydantic_ai.providers.openai import OpenAIProvider

from tests.support.clusters import within
from tests.support.openai_provider import client_of
from tests.support.processes import ROOT
from zmqagents import Retry
from zmqagents.conversations import Conversation, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BACKOFF_S, RETRY_AFTER_S = 100, 200
HEADERS = f"Content-Type: application/json\r\nContent-Length: 2\r\nConnection: close\r\nRetry-After: {RETRY_AFTER_S}"
REPLIES = {
    **{str(status): f"HTTP/1.1 {status} X\r\n{HEADERS}\r\n\r\n{{}}" for status in (400, 429, 500, 503, 529)},
    "dropped": "",
    "cut-off": "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n",
}


def recipe(module):
    """The classes in the row of the manual's table that names this module."""
    if module.startswith("pydantic_ai"):
        pytest.importorskip("pydantic_ai", minversion="2.82")
    manual = (ROOT / "docs/failed-turns.md").read_text()
    [names] = re.findall(rf"^\|[^|]*\|[^|]*`{re.escape(module)}`[^|]*\|(.*)\|$", manual, re.MULTILINE)
    return tuple(getattr(importlib.import_module(module), name) for name in re.findall(r"`(\w+)`", names))


@pytest.fixture
async def url(monkeypatch):
    """That of a provider which fails in the way that the request's text names."""

    async def fail(reader, writer):
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            body = await reader.readexactly(int(re.search(r"content-length: (\d+)", head)[1]))
            writer.write(REPLIES[re.search(r"Fail: ([\w-]+)", body.decode())[1]].encode())

    monkeypatch.setenv("no_proxy", "127.0.0.1")
    async with await asyncio.start_server(fail, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


def pydantic_openai(url):
    return Agent(OpenAIChatModel("m", provider=OpenAIProvider(openai_client=client_of(url))))


def pydantic_anthropic(url):
    client = anthropic.AsyncAnthropic(base_url=url, api_key="unused", max_retries=0)
    return Agent(AnthropicModel("m", provider=AnthropicProvider(anthropic_client=client)))


def pydantic_google(url):
    models, providers = (pytest.importorskip(f"pydantic_ai.{name}.google") for name in ("models", "providers"))
    return Agent(models.GoogleModel("m", provider=providers.GoogleProvider(api_key="unused", base_url=url)))


def graph(url):
    return create_agent(ChatAnthropic(model="m", base_url=url, api_key="unused", max_retries=0, max_tokens=9))


def openai_agent(url):
    agents = pytest.importorskip("agents")
    agents.set_tracing_disabled(disabled=True)
    return agents.Agent("clerk", model=agents.OpenAIResponsesModel("m", client_of(url)))


def agentchat(url):
    client = OpenAIChatCompletionClient(model="gpt-4o", base_url=url, api_key="unused", max_retries=0)
    return AssistantAgent("clerk", client, model_client_stream=True)


def agent_framework(url):
    """Its client wraps errors as the one in ``agent-framework-openai`` does, which is a package of its own."""
    client = client_of(url)

    async def updates(text):
        try:
            messages = [{"role": "user", "content": text}]
            async for _ in await client.chat.completions.create(model="m", messages=messages, stream=True):
                yield ChatResponseUpdate()
        except Exception as error:
            raise ChatClientException("failed", inner_exception=error) from error

    class Client(BaseChatClient):
        def _inner_get_response(self, *, messages, **_):
            return self._build_response_stream(updates(messages[-1].text))

    return FrameworkAgent(Client())


async def pause_s(turn):
    """The time until the turn's second attempt, rounded down to the policy's or the provider's; None if it fails."""
    while (status := await turn.status()).state == "running" or not status.last_error:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    return None if status.state == "failed" else (status.due - status.started).total_seconds() // 100 * 100


@pytest.mark.parametrize(
    ("build", "module"),
    [
        (pydantic_openai, "pydantic_ai.exceptions"),
        (graph, "langchain_core.exceptions"),
        (openai_agent, "openai"),
        (agentchat, "openai"),
        (agent_framework, "openai"),
        pytest.param(pydantic_openai, "openai", marks=pytest.mark.soak),
        pytest.param(pydantic_anthropic, "anthropic", marks=pytest.mark.soak),
        pytest.param(pydantic_google, "pydantic_ai.exceptions", marks=pytest.mark.soak),
        pytest.param(graph, "anthropic", marks=pytest.mark.soak),
    ],
)
async def test_recipe_retries_all_but_a_bad_request_and_heeds_the_header(there, url, build, module):
    await host(there, lambda: build(url), name="shop")
    retry, pauses_s = Retry(on=recipe(module), backoff_s=BACKOFF_S), {}
    for reply in REPLIES:
        turn = await Conversation(there, "shop", reply).submit(f"Fail: {reply}", retry=retry)
        pauses_s[reply] = await within(pause_s(turn))
    asked = dict.fromkeys(["429", "500", "503", "529"], RETRY_AFTER_S)
    assert pauses_s == {"400": None, **asked, "dropped": BACKOFF_S, "cut-off": BACKOFF_S}
