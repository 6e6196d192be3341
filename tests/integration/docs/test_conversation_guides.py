"""The recipes for importing chat histories, for long jobs and for approvals work as printed."""

import ast
import inspect
import re
from pathlib import Path

import pytest
from autogen_agentchat.agents import AssistantAgent
from autogen_ext.models.replay import ReplayChatCompletionClient
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph

from tests.support.sampling import kill_points
from zmqagents.conversations import Conversation, ask, host
from zmqagents.testing import crash_test, effect

agent_framework = pytest.importorskip("agent_framework", reason="needs Python 3.11")
pydantic_ai = pytest.importorskip("pydantic_ai", reason="needs Python 3.11")

pytestmark = [pytest.mark.integration, pytest.mark.slow]
pytest_plugins = ["zmqagents.testing"]

DOCS = Path(__file__).parents[3] / "docs"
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


async def old_pydantic_ai_chat(prompts):
    from pydantic_ai.models.function import FunctionModel

    def respond(messages, info):
        prompts.append([part.content for message in messages for part in message.parts])
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart("OK")])

    agent = pydantic_ai.Agent(FunctionModel(respond))
    return agent, {"result": await agent.run("Old")}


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


async def old_openai_agents_chat(prompts):
    from agents import Agent, Runner, set_tracing_disabled
    from agents.testing import ModelStep, ScriptedModel, assistant_message

    def respond(call):
        prompts.append(
            [item["content"] if item["role"] == "user" else item["content"][0]["text"] for item in call.input]
        )
        return [assistant_message("OK", item_id=f"m{len(prompts)}")]

    set_tracing_disabled(disabled=True)
    agent = Agent("support", model=ScriptedModel([ModelStep.respond(respond)] * 3))
    return agent, {"result": await Runner.run(agent, "Old")}


OLD_CHATS = {
    "OpenAI Agents SDK": old_openai_agents_chat,
    "Pydantic AI": old_pydantic_ai_chat,
    "AgentChat": old_agentchat_chat,
    "Agent Framework": old_agent_framework_chat,
}


@pytest.mark.parametrize("framework", OLD_CHATS)
async def test_imported_chat_survives_a_restart_and_reaches_the_model_but_not_the_history(agent_cluster, framework):
    prompts = []
    agent, old = await OLD_CHATS[framework](prompts)
    names = await run_block("conversations.md", "import_chat", **old)
    [cell] = re.findall(rf"\| {framework} \| `(\{{.*)` \|", (DOCS / "conversations.md").read_text())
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


async def test_graph_gets_the_messages_of_its_old_thread_once(agent_cluster):
    prompts = []

    def respond(state):
        prompts.append([message.text for message in state["messages"]])
        return {"messages": [("ai", "OK")]}

    builder = StateGraph(MessagesState).add_node(respond).add_edge(START, "respond")
    old_graph = builder.compile(InMemorySaver())
    await old_graph.ainvoke({"messages": ["Old"]}, {"configurable": {"thread_id": "ann"}})
    names = await run_block("conversations.md", "Importing", old_graph=old_graph, graph=builder.compile())
    runtime = await started(agent_cluster)
    await names["setup"](runtime)
    for user, text in [("ann", "New"), ("ann", "Newer"), ("bob", "Hi")]:
        await (await Conversation(runtime, "support", user).submit(text)).result()
    assert prompts[-2:] == [PROMPT, ["Hi"]]
    assert "Old" not in repr(await Conversation(runtime, "support", "ann").history())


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

    names = await run_block("conversations.md", "class Exporter")
    names["export_orders"] = export_orders
    await crash_test(names["setup"], scenario, max_runs=kill_points())


async def test_report_of_a_long_job_waits_for_an_open_approval(agent_cluster):
    async def refund() -> bool:
        return await ask("Refund?", kind="approval")

    names = await run_block("conversations.md", "class Exporter")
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
    names = await run_block("approvals.md", "ApprovalRequired", agent=pydantic_ai.Agent("test"), limit=-1)
    runtime = await started(agent_cluster, names["agent"])
    chat = Conversation(runtime, "support", "ann")
    [request] = (await chat.send("Refund")).requests
    names["limit"] = 100
    assert "Refunded" not in (await chat.send(answers={request.id: False})).text
    assert "Refunded" in (await Conversation(runtime, "support", "bob").send("Refund")).text


async def test_manager_approves_a_large_amount(agent_cluster):
    agent = pydantic_ai.Agent("test")
    await run_block("approvals.md", "ApprovalRequired", agent=agent, limit=-1)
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
