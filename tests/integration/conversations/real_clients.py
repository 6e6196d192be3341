"""An agent of each framework on each of its real clients, which are pointed at a ``StrictProvider``.

Each framework's function takes the API, the provider's URL, the tools, and one more tool that needs an approval.
"""

import asyncio
from functools import wraps

import httpx
import pytest

from tests.support.openai_provider import client_of
from tests.support.strict_provider import DOWN, HOLD
from zmqagents import Retry
from zmqagents.conversations import ask

GPT, GEMINI, CLAUDE = "gpt-5-scripted", "gemini-3-scripted", "claude-scripted"  # clients warn when a real one retires


def anthropic_at(url):
    return pytest.importorskip("anthropic").AsyncAnthropic(base_url=url, api_key="unused", max_retries=0)


def google_at(url):
    # With a transport, the client does without aiohttp, whose sessions would need closing.
    options = {"base_url": url, "async_client_args": {"transport": httpx.AsyncHTTPTransport()}}
    return pytest.importorskip("google.genai").Client(api_key="unused", vertexai=False, http_options=options)


def require_recent(framework):
    """Skip for an old Pydantic AI, which lacks citations and error classes, and fails with Anthropic's present SDK."""
    if framework is pydantic_ai:
        pytest.importorskip("pydantic_ai", minversion="2.82")


def pydantic_ai(api, url, tools, guarded, **fields):
    framework = pytest.importorskip("pydantic_ai")
    name = {"messages": "anthropic", "contents": "google"}.get(api, "openai")
    models, providers = (pytest.importorskip(f"pydantic_ai.{kind}.{name}") for kind in ("models", "providers"))
    if api == "messages":
        require_recent(pydantic_ai)
        model = models.AnthropicModel(CLAUDE, provider=providers.AnthropicProvider(anthropic_client=anthropic_at(url)))
    elif api == "contents":
        model = models.GoogleModel(GEMINI, provider=providers.GoogleProvider(client=google_at(url)))
    else:
        cls = models.OpenAIResponsesModel if api == "responses" else models.OpenAIChatModel
        model = cls(GPT, provider=providers.OpenAIProvider(openai_client=client_of(url)))
    return framework.Agent(model, tools=[*tools, framework.Tool(guarded, requires_approval=True)], **fields)


def chat_model(api, url):
    options = {"base_url": url, "api_key": "unused", "max_retries": 0}
    if api == "messages":
        return pytest.importorskip("langchain_anthropic").ChatAnthropic(model=CLAUDE, **options)
    if api == "contents":
        model = pytest.importorskip("langchain_google_genai").ChatGoogleGenerativeAI(model=GEMINI, **options)
        model.client = google_at(url)
        return model
    cls = pytest.importorskip("langchain_openai").ChatOpenAI
    return cls(model=GPT, use_responses_api=api == "responses", stream_usage=True, **options)


def langgraph(api, url, tools, guarded, middleware=()):
    review = pytest.importorskip("langchain.agents.middleware").HumanInTheLoopMiddleware({guarded.__name__: True})
    create_agent = pytest.importorskip("langchain.agents").create_agent
    return create_agent(chat_model(api, url), [*tools, guarded], middleware=[*middleware, review])


def openai_agents(api, url, tools, guarded):
    sdk = pytest.importorskip("agents")
    sdk.set_tracing_disabled(disabled=True)
    cls = sdk.OpenAIResponsesModel if api == "responses" else sdk.OpenAIChatCompletionsModel
    tools = [*map(sdk.function_tool, tools), sdk.function_tool(guarded, needs_approval=True)]
    return sdk.Agent("shop", model=cls(GPT, client_of(url)), tools=tools)


def agentchat(api, url, tools, guarded, **fields):
    @wraps(guarded)
    async def asking(**arguments):
        return await guarded(**arguments) if await ask("May I?", kind="approval") else "Declined."

    info = {"vision": True, "function_calling": True, "json_output": False, "structured_output": False}
    info |= {"family": "unknown", "multiple_system_messages": True}
    options = {"base_url": url, "api_key": "unused", "max_retries": 0, "model_info": info}
    if api == "messages":
        model = pytest.importorskip("autogen_ext.models.anthropic").AnthropicChatCompletionClient(
            model=CLAUDE, **options
        )
        create = model._client.messages.create
        # AutoGen always passes a temperature, which Anthropic's SDK no longer takes.
        model._client.messages.create = lambda temperature, **arguments: create(**arguments)
    else:
        model = pytest.importorskip("autogen_ext.models.openai").OpenAIChatCompletionClient(model="local", **options)
    cls = pytest.importorskip("autogen_agentchat.agents").AssistantAgent
    return cls("shop", model, tools=[*tools, asking], max_tool_iterations=5, **fields)


def agent_framework(api, url, tools, guarded, **fields):
    framework, options = pytest.importorskip("agent_framework"), {}
    if api == "messages":
        cls = pytest.importorskip("agent_framework_anthropic").AnthropicClient
        client = cls(model=CLAUDE, anthropic_client=anthropic_at(url))
    elif api == "contents":
        client = pytest.importorskip("agent_framework_gemini").GeminiChatClient(model=GEMINI, client=google_at(url))
    else:
        clients = pytest.importorskip("agent_framework_openai")
        cls = clients.OpenAIChatClient if api == "responses" else clients.OpenAIChatCompletionClient
        client, options = cls(model=GPT, async_client=client_of(url)), {"store": False}
    tools = [*map(framework.tool, tools), framework.tool(guarded, approval_mode="always_require")]
    return framework.Agent(client, name="shop", tools=tools, **{"default_options": options, **fields})


APIS = {
    pydantic_ai: ["completions", "responses", "messages", "contents"],
    langgraph: ["completions", "responses", "messages", "contents"],
    openai_agents: ["completions", "responses"],
    agentchat: ["completions", "messages"],
    agent_framework: ["completions", "responses", "messages", "contents"],
}

REPORT = "Row. " * 2_000 + "The end."  # longer than what the history has of a result


class Shop:
    """A conversation, its provider, and the tools of its agent."""

    def __init__(self, chat, provider):
        self.chat, self.provider = chat, provider
        self.results = []
        """What each finished tool has returned."""

    def tools(self):
        async def pay() -> list[dict]:
            """Returns records, which are no content blocks."""
            return [{"receipt": self._finish("Receipt 4711")}]

        async def report() -> str:
            """Returns a long text."""
            return self._finish(REPORT)

        async def wait() -> str:
            """Never returns."""
            await asyncio.Event().wait()

        async def refund() -> str:
            """Needs an approval."""
            return self._finish("Refund 815")

        return [pay, report, wait], refund

    def _finish(self, result):
        self.results.append(result)
        return result

    async def submit(self, *replies, **given):
        self.provider.replies += replies
        return await self.chat.submit(**given or {"text": "Please."}, retry=Retry(attempts=1))

    async def fail(self, *replies, **given):
        turn = await self.submit(*replies, DOWN, **given)
        with pytest.raises(Exception, match="out of credit"):
            await turn.result()
        return turn

    async def stop_in_model(self, *replies):
        turn = await self.submit(*replies, HOLD)
        await self.provider.is_holding.wait()
        assert await turn.cancel(keep=True)

    async def request(self):
        (request,) = (await (await self.submit(["pay"], ["refund"])).result()).requests
        return request.id
