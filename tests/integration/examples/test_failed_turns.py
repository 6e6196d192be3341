"""In each chat example, a tool finishes, the provider answers 503, and the user writes on instead of retrying."""

import contextlib
import inspect
import runpy
import sys

import pytest
from openai import AsyncOpenAI

from examples.chat_backend import payments
from tests.support.clusters import within
from tests.support.openai_provider import Provider, call
from tests.support.processes import ROOT
from zmqagents.conversations import Conversation, InputRequiredError

pytestmark = [pytest.mark.integration, pytest.mark.slow]


class Model:
    """Calls its tool unless the prompt has a result. During the outage, it fails if there is one."""

    def __init__(self):
        self.tool_call = call("refund", order=17)
        self.calls = 0
        self.is_down = True

    async def respond(self, request):
        results = [message["content"] for message in request["messages"] if message["role"] == "tool"]
        if results:
            return "reply", 503 if self.is_down else results[-1]
        self.calls += 1
        return f"plan{self.calls}", self.tool_call


@pytest.fixture
def model():
    return Model()


@pytest.fixture
async def start(there, model, monkeypatch, tmp_path):
    """Hosts an example whose model is that of this test, and returns the example's globals."""
    provider = Provider()
    client = provider.client(model.respond)
    monkeypatch.setenv("OPENAI_BASE_URL", str(client.base_url))
    monkeypatch.setenv("OPENAI_API_KEY", "unused")
    monkeypatch.setenv("OPENAI_MODEL", "local")
    monkeypatch.delenv("MODEL", raising=False)
    headers = AsyncOpenAI.default_headers.fget  # the examples never close their clients, which would leave sockets open
    monkeypatch.setattr(AsyncOpenAI, "default_headers", property(lambda self: headers(self) | {"Connection": "close"}))
    monkeypatch.setattr(payments, "LEDGER", tmp_path / "refunds.db")

    async def start(file):
        path = ROOT / "examples" / file
        if path.with_name("scripted.py").exists():
            monkeypatch.syspath_prepend(path.parent)
        setup = runpy.run_path(str(path))["setup"]
        if inspect.isasyncgenfunction(setup):
            await stack.enter_async_context(contextlib.asynccontextmanager(setup)(there))
        else:
            await setup(there)
        return setup.__globals__

    async with contextlib.AsyncExitStack() as stack:
        yield start
    sys.modules.pop("scripted", None)
    await provider.close()


async def approved_turn(chat, text):
    response = await within((await chat.submit(text)).result())
    for request in response.requests:
        response = await within((await chat.answer({request.id: True})).result())
    return response


@pytest.mark.parametrize(
    ("file", "package", "tool", "result"),
    [
        ("chat_backend/agents.py", "autogen_ext", "refund", "Order 17 is refunded, with receipt 1."),
        ("pydantic_ai_app/app.py", "pydantic_ai.models.openai", "refund", "Order 17 is refunded."),
        ("langgraph_app/app.py", "langchain_openai", "refund", "Order 17 is refunded."),
        ("openai_agents_app/app.py", "agents", "refund", "Order 17 is refunded."),
        ("react_chat/app.py", "pydantic_ai.models.openai", "refund", "Order 17 is refunded,"),
        ("deploy/app.py", "pydantic_ai.models.openai", "look_up", "Order 17 has been delivered."),
    ],
)
async def test_model_remembers_the_tool_of_a_failed_turn(there, start, model, *, file, package, tool, result):
    pytest.importorskip(package)
    model.tool_call = call(tool, order=17)
    await start(file)
    chat = Conversation(there, "support", "ann")
    with pytest.raises(Exception, match="503"):
        await approved_turn(chat, "Order 17, please.")
    model.is_down = False
    if await chat.pending():  # it was the answer that failed; a chat protocol would dismiss its request by itself
        with pytest.raises(InputRequiredError):
            await chat.send("Hello?")
        await within(chat.dismiss())
    response = await approved_turn(chat, "Order 17, I said.")
    assert (response.text[: len(result)], model.calls) == (result, 1)
    assert response.usage.output_tokens


async def test_second_call_does_not_refund_an_order_again(there, start, model):
    pytest.importorskip("autogen_ext")
    model.is_down = False
    await start("chat_backend/agents.py")
    for user in ("ann", "bob"):
        response = await approved_turn(Conversation(there, "support", user), "Order 17, please.")
        assert response.text == "Order 17 is refunded, with receipt 1."


async def test_research_mails_only_the_report_of_the_new_message(there, start, model, capsys):
    pytest.importorskip("pydantic_ai.models.openai")
    model.tool_call = call("search_web", query="tea")
    app = await start("research/app.py")
    for agent in (app["planner"], app["writer"]):  # only the searcher needs the provider
        agent.run = lambda text, model, run=agent.run: run(text, model=app["scripted_model"])
    chat = Conversation(there, "research", "ann")
    with pytest.raises(Exception, match="503"):
        await approved_turn(chat, "tea")
    model.is_down = False
    assert "Three pages" in (await approved_turn(chat, "tea, I said")).text
    assert capsys.readouterr().out.count("Mailing") == 1
