"""The recipes for importing chat histories, for long jobs and for approvals work as printed."""

import ast
import inspect
import re
from pathlib import Path

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_ext.models.replay import ReplayChatCompletionClient

from tests.support.sampling import kill_points
from zmqagents.conversations import Conversation, ask, host
from zmqagents.testing import crash_test, effect

agent_framework = pytest.importorskip("agent_framework")
pydantic_ai = pytest.importorskip("pydantic_ai")

pytestmark = [pytest.mark.integration, pytest.mark.slow]
pytest_plugins = ["zmqagents.testing"]

DOCS = Path(__file__).parents[3] / "docs"
IMPORT_RECIPES = "../examples/recipes/importing-chats.md"
PROMPT = ["Old", "OK", "New", "OK", "Newer"]


async def evaluate(code, mode, names):
    result = eval(compile(code, "guide", mode, flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    return await result if inspect.iscoroutine(result) else result


async def run_block(page, containing, **names):
    text = (DOCS / page).read_text()
    [code] = [one for one in re.findall(r"```py(?:thon)?\n(.*?)```", text, re.DOTALL) if containing in one]
    await evaluate(code, "exec", names)
    return names


async def started(cluster, agent=None):
    runtime = cluster.runtime(state=cluster.store)
    if agent is not None:
        await host(runtime, agent, name="support")
    await runtime.start()
    return runtime


async def old_agentchat_chat(prompts):
    class Model(ReplayChatCompletionClient):
        async def create(self, messages, **options):
            prompts.append([message.content for message in messages])
            return await super().create(messages)

    def build():
        return AssistantAgent("support", Model(["OK"] * 2), system_message=None)

    agent = build()
    await agent.run(task="Old")
    return build, {"agent": agent}


async def old_agent_framework_chat(prompts):
    class Model(agent_framework.BaseChatClient):
        async def _inner_get_response(self, *, messages, **request):
            prompts.append([message.text for message in messages])
            return agent_framework.ChatResponse(messages=[agent_framework.Message("assistant", ["OK"])])

    agent = agent_framework.Agent(Model(), name="support")
    session = agent.create_session()
    await agent.run("Old", session=session)
    return agent, {"session": session}


OLD_CHATS = {
    "AgentChat": old_agentchat_chat,
    "Agent Framework": old_agent_framework_chat,
}


@pytest.mark.parametrize("framework", OLD_CHATS)
async def test_imported_chat_survives_a_restart_and_reaches_the_model_but_not_the_history(agent_cluster, framework):
    prompts = []
    agent, old = await OLD_CHATS[framework](prompts)
    names = await run_block(IMPORT_RECIPES, "import_chat", **old)
    [cell] = re.findall(rf"\| {framework} \| `(\{{.*)` \|", (DOCS / IMPORT_RECIPES).read_text())
    state = await evaluate(cell, "eval", names)
    client, worker = await started(agent_cluster), await started(agent_cluster, agent)
    await names["import_chat"](client, "ann", state)
    await worker.stop()

    successor = await started(agent_cluster, agent)
    chat = Conversation(successor, "support", "ann")
    await chat.send("New")
    await names["import_chat"](successor, "ann", state)  # a repeated import overwrites nothing
    await chat.send("Newer")
    assert (prompts[-1], [entry.text for entry in await chat.history()]) == (PROMPT, ["New", "OK", "Newer", "OK"])


async def test_submitted_turn_is_found_by_its_id(agent_cluster, capsys):
    def refund(order: int) -> str:
        return "Refunded"

    runtime = await started(agent_cluster, pydantic_ai.Agent("test", tools=[refund]))
    await run_block("conversations.md", "ann.turn(", ann=Conversation(runtime, "support", "ann"))
    printed = capsys.readouterr().out
    assert printed.startswith("ToolCall(")
    assert printed.endswith('{"refund":"Refunded"}\n')


REPORT = "[Automatic notice] The export is ready: orders.csv"


async def reports_in(chat):
    return [entry.text for entry in await chat.history() if entry.text.startswith("[")]


async def test_long_job_reports_once_despite_crashes():
    async def export_orders(year):
        return effect("export", year, may_repeat=True, apply=lambda: "orders.csv")

    async def scenario(runtime, cluster):
        chat = Conversation(runtime, "support", "ann")
        await (await chat.submit("Export my orders.", turn_id="m1")).result()
        await cluster.advance(0)
        assert await reports_in(chat) == [REPORT]

    names = await run_block("../examples/recipes/long-job.md", "class Exporter")
    names["export_orders"] = export_orders
    await crash_test(names["setup"], scenario, max_runs=kill_points())


async def test_report_of_a_long_job_waits_for_an_open_approval(agent_cluster):
    async def refund() -> bool:
        return await ask("Refund?", kind="approval")

    names = await run_block("../examples/recipes/long-job.md", "class Exporter")
    names["Agent"] = lambda model, tools: pydantic_ai.Agent(model, tools=[*tools, refund])
    runtime = await started(agent_cluster)
    await names["setup"](runtime)
    chat = Conversation(runtime, "support", "ann")
    [request] = (await (await chat.submit("Export and refund.", user="ann")).result()).requests
    await agent_cluster.advance(3_600)
    assert await reports_in(chat) == []

    await (await chat.answer({request.id: True}, user="ann")).result()
    await agent_cluster.advance(600)
    assert await reports_in(chat) == [REPORT]


async def test_refusal_holds_when_the_limit_rises(agent_cluster):
    names = await run_block("approvals.md", "amount > limit", agent=pydantic_ai.Agent("test"), limit=-1)
    runtime = await started(agent_cluster, names["agent"])
    chat = Conversation(runtime, "support", "ann")
    [request] = (await chat.send("Refund")).requests
    names["limit"] = 100
    assert "Refunded" not in (await chat.send(answers={request.id: False})).text
    assert "Refunded" in (await Conversation(runtime, "support", "bob").send("Refund")).text


async def test_manager_approves_a_large_amount(agent_cluster):
    agent = pydantic_ai.Agent("test")
    agent.tool_plain(name="refund", requires_approval=True)(lambda: "Refunded.")
    names = await run_block("approvals.md", 'User("bob"', agent=agent, runtime=await started(agent_cluster))
    assert "Refunded" in (await names["submitted"].result()).text


async def test_function_remembers_the_mail_of_a_failed_turn_but_nothing_that_an_edit_drops(agent_cluster):
    from pydantic_ai.models.function import FunctionModel

    def respond(messages, info):
        prompt = messages[0].parts[0].content
        if len(messages) > 1:
            raise ConnectionError("the provider is down")
        mail = pydantic_ai.ToolCallPart("send_mail", {"report": "Tea"})
        return pydantic_ai.ModelResponse([mail if prompt == "user: Mail it" else pydantic_ai.TextPart(prompt)])

    names = await run_block("functions.md", ".history()")
    names["writer"].model = FunctionModel(respond)
    await names["setup"](runtime := await started(agent_cluster))
    chat = Conversation(runtime, "researcher", "ann")
    await chat.submit("Mail it")
    earlier = "user: Mail it\nassistant: [The tool send_mail has run.]\n"
    assert (await (await chat.submit("Well?", turn_id="m2")).result()).text == f"{earlier}user: Well?"
    assert (await (await chat.submit("Hello?", replaces="m2")).result()).text == f"{earlier}user: Hello?"
