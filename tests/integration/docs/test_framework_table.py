"""Each cell of the manual's table "What each framework supports" is what a hosted agent really does."""

import base64
import json
import re
from contextlib import nullcontext
from dataclasses import dataclass
from importlib import import_module
from io import BytesIO
from pathlib import Path

import pytest
from PIL import Image
from pydantic import create_model

from tests.integration.conversations import real_clients, shops
from tests.integration.conversations.conformance.script import Log, call, plan, work
from tests.integration.conversations.shops import as_job
from tests.support.citing_provider import URL
from tests.support.clusters import within
from tests.support.strict_provider import AT_LIMIT, StrictProvider
from zmqagents import ConfigError
from zmqagents.conversations import Conversation, File, FunctionAdapter, ask, host, recorded
from zmqagents.errors import InvalidAnswerError, UnsupportedError

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PAGE = Path(__file__).parents[3] / "docs/conversations.md"
COLUMNS = {
    "Pydantic AI": ("pydantic_ai", ["agents"]),
    "LangGraph": ("langgraph", ["agents"]),
    "OpenAI Agents SDK": ("openai_agents", ["agents"]),
    "AgentChat": ("agentchat", ["agents", "teams"]),
    "Agent Framework": ("agent_framework", ["agents", "workflows"]),
}
WORK, REFUND = call("work", key="tea", after=""), call("refund", order=17)


@dataclass
class Subject:
    """One kind of agent of one framework."""

    runtime: object
    framework: str
    kind: str

    def build(self, tools=None):
        """By default it has the tools ``work`` and ``refund``, which needs an approval."""
        agent = getattr(shops, self.framework)(tools) if tools else shops.scripted(self.framework).plain()
        return self.around(agent)

    def around(self, agent):
        """Return the agent, or a team or workflow of it."""
        if self.kind == "teams":
            return import_module("autogen_agentchat.teams").RoundRobinGroupChat([agent], max_turns=1)
        if self.kind == "workflows":
            agent.name = "clerk"
            return import_module("agent_framework").WorkflowBuilder(start_executor=agent).build().as_agent()
        return agent

    async def host(self, agent=None, **options):
        await host(self.runtime, agent or self.build, name="shop", **options)
        return Conversation(self.runtime, "shop", "ann")


async def answer(chat, message, value):
    [request] = (await as_job(chat, message)).requests
    return (await as_job(chat, answers={request.id: value})).text


async def keep_a_turn(subject):
    chat = await subject.host()
    with pytest.raises(Exception, match="the model is down"):
        await as_job(chat, plan("first", [WORK], fail=True), turn_id="m1")
    await chat.turn("m1").cancel(keep=True)
    assert (await as_job(chat, plan("second"))).text == "Heard first second"


async def ask_in_a_tool(subject):
    async def choose() -> str:
        """Asks the user."""
        return await ask("Which?")

    chat = await subject.host(lambda: subject.build([choose]))
    assert "<green>" in await answer(chat, plan("hi", [call("choose")]), "<green>")


async def approve_natively(subject):
    chat = await subject.host(approvers={"refund": "managers"})  # refused unless the framework itself asks
    [request] = (await as_job(chat, plan("hi", [REFUND]))).requests
    assert (request.tool, request.approvers) == ("refund", "managers")


async def edit_arguments(subject):
    edit = {"approved": True, "arguments": {"order": 18}}
    assert "<refunded 18>" in await answer(await subject.host(), plan("hi", [REFUND]), edit)


async def persist_a_field(subject):
    customers = []

    def options(_turn):
        customers.append({"cart": [] if customers else ["tea"]})
        return {"deps" if subject.framework == "pydantic_ai" else "context": customers[-1]}

    # A team takes no options, and that refusal would hide the one in question.
    chat = await subject.host(persisted_fields=["cart"], options=None if subject.kind == "teams" else options)
    for text in ("first", "second"):
        await as_job(chat, plan(text))
    assert customers == [{"cart": ["tea"]}] * 2


async def share_state(subject):
    agent = None
    if subject.framework == "langgraph":  # these two have to declare their keys
        module = shops.scripted("langgraph")

        class State(import_module("langchain.agents").AgentState):
            recipe: str

        agent = module.create_agent(module.Model(), state_schema=State)
    elif subject.framework == "pydantic_ai":
        module = shops.scripted("pydantic_ai")
        deps_type = import_module("pydantic_ai.ui").StateDeps[create_model("State", recipe=(str, ""))]
        agent = module.Agent(module.FunctionModel(stream_function=module.stream), deps_type=deps_type)
    chat = await subject.host(agent, shared_state=["recipe"])
    await as_job(chat, plan("hi"), context={"state": {"recipe": "tea"}})
    assert await chat.shared_state() == {"recipe": "tea"}


async def call_a_frontend_tool(subject):
    chat = await subject.host(frontend_tools=True)
    response = await as_job(chat, plan("hi", [call("paint")]), context={"frontend_tools": [{"name": "paint"}]})
    assert [request.tool for request in response.requests] == ["paint"]


async def export_and_import(subject):
    chat, copy = await subject.host(), Conversation(subject.runtime, "shop", "bob")
    await as_job(chat, plan("first"))
    await copy.import_messages(await chat.export_messages())
    assert (await as_job(copy, plan("second"))).text == "Heard first second"


async def record_a_run(subject):
    async def run(text):
        agent = subject.build([work])
        if subject.framework == "langgraph":
            return await agent.ainvoke({"messages": [text]})
        if subject.framework == "openai_agents":
            return await import_module("agents").Runner.run(agent, text)
        if subject.framework == "pydantic_ai":  # its scripted model only streams
            async with agent.run_stream(text) as result:
                return await result.get_output()
        return await (agent.run(task=text) if subject.framework == "agentchat" else agent.run(text))

    async def run_and_ask(text):
        await recorded("run", run, text)
        await ask("Replay?")
        return ", ".join(Log().lines())

    chat = await subject.host(run_and_ask, adapter=FunctionAdapter)
    assert await answer(chat, plan("hi", [WORK]), "yes") == "model hi 0, start tea, end tea, model hi 1"


async def through_a_real_client(subject, *replies, api="completions", citations=False, **given):
    """Return a turn's response, and its prompt."""
    provider = StrictProvider()
    provider.replies += replies
    provider.citing_replies = int(citations)
    build, tools = getattr(real_clients, subject.framework), real_clients.Shop(None, provider).tools()
    try:
        chat = await subject.host(lambda: subject.around(build(api, provider.url, *tools)), citations=citations)
        return await as_job(chat, **given), str(json.loads(provider.prompts[-1]))
    finally:
        await provider.close()


async def meet_the_token_limit(subject):
    response, _ = await through_a_real_client(subject, AT_LIMIT, text="Hi")
    assert response.cut_off, "it looks complete"


async def cite_a_page(subject):
    api = "messages" if subject.framework == "agentchat" else "responses"
    response, _ = await through_a_real_client(subject, api=api, citations=True, text="Hi")
    assert URL in [citation.url for citation in response.citations], "it cites nothing"


async def send_data(subject):
    _, prompt = await through_a_real_client(subject, data={"city": "東京"})
    assert '{"city": "東京"}' in prompt


async def attach_an_image(subject):
    png = BytesIO()
    Image.new("RGB", (1, 1)).save(png, "PNG")
    _, prompt = await through_a_real_client(subject, files=[File("image/png", png.getvalue())])
    assert f"data:image/png;base64,{base64.b64encode(png.getvalue()).decode()}" in prompt


async def attach_text(subject):
    _, prompt = await through_a_real_client(subject, files=[File("text/csv", b"teapot,4711", name="a.csv")])
    assert base64.b64encode(b"teapot,4711").decode() not in prompt, "it is a file part"
    assert "teapot,4711" in prompt


async def attach_a_pdf(subject):
    pdf = File("application/pdf", b"%PDF-1.7\n%\xe2\xe3\xcf\xd3", name="a.pdf")
    _, prompt = await through_a_real_client(subject, files=[pdf])
    assert base64.b64encode(pdf.content).decode() in prompt


# For each row: what uses the feature, and the error with which the product refuses it.
FEATURES = {
    "Tool results in a kept turn": (keep_a_turn, Exception, "Expecting value"),  # the model can't parse the note
    "ask": (ask_in_a_tool, UnsupportedError, "ask"),
    "Native approvals": (approve_natively, ConfigError, "approvers="),
    "Edited arguments": (edit_arguments, InvalidAnswerError, "can't be edited"),
    "persisted_fields": (persist_a_field, ConfigError, "persisted_fields=.*no key"),
    "shared_state": (share_state, ConfigError, "shared_state=.*no key"),
    "frontend_tools": (call_a_frontend_tool, ConfigError, "frontend_tools="),
    "cut_off": (meet_the_token_limit, AssertionError, "it looks complete"),
    "citations": (cite_a_page, AssertionError, "it cites nothing"),
    "data": (send_data, AssertionError, "city"),
    "Images": (attach_an_image, AssertionError, "image/png"),
    "Text files": (attach_text, AssertionError, "it is a file part"),
    "PDF files": (attach_a_pdf, ValueError, "takes images and UTF-8 text"),
    "Import and export": (export_and_import, UnsupportedError, "agent_load_state"),
    "recorded": (record_a_run, TypeError, "can't be recorded"),
}


def claims():
    section = PAGE.read_text().split("\n## What each framework supports\n")[1].split("\n#")[0]
    (_, *columns), *rows = (line.split(" | ") for line in re.findall(r"^\| (.*) \|$", section, re.MULTILINE))
    cells = {re.match(r"\[`?(.*?)`?]", label)[1]: dict(zip(columns, row, strict=True)) for label, *row in rows}
    assert (set(cells), set(columns)) == (set(FEATURES), set(COLUMNS))
    for feature, row in cells.items():
        for column, (framework, kinds) in COLUMNS.items():
            supported = {"Yes": kinds, "No": [], f"Except {kinds[-1]}": kinds[:-1]}[row[column]]
            yield from ((feature, framework, kind, kind in supported) for kind in kinds)


@pytest.fixture(autouse=True)
def _own_log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)


@pytest.mark.parametrize(("feature", "framework", "kind", "is_supported"), list(claims()))
async def test_feature_works_or_is_refused_as_the_table_says(there, feature, framework, kind, is_supported):
    shops.scripted(framework)  # skips the test if the framework is missing
    use, refusal, reason = FEATURES[feature]
    with nullcontext() if is_supported else pytest.raises(refusal, match=reason):
        await within(use(Subject(there, framework, kind)))
