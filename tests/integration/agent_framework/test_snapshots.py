"""The agents and workflows of Agent Framework are persisted, replayed and closed."""

import asyncio
from dataclasses import dataclass
from threading import Lock

import pytest

pytest.importorskip("agent_framework_orchestrations")

from agent_framework import (
    Agent,
    BaseChatClient,
    ChatMiddlewareLayer,
    Content,
    Executor,
    FileHistoryProvider,
    FunctionInvocationContext,
    MCPStdioTool,
    Message,
    WorkflowBuilder,
    WorkflowContext,
    handler,
    response_handler,
    tool,
)
from agent_framework.orchestrations import (
    ConcurrentBuilder,
    GroupChatBuilder,
    HandoffBuilder,
    MagenticBuilder,
    SequentialBuilder,
)
from autogen_core import DefaultInterventionHandler

from tests.integration.agent_framework.test_turns import CALL, Model, agent, refund, workflow
from tests.support.clusters import eventually, within
from zmqagents import Retry, SerializationError, agent_framework
from zmqagents.agent_framework import RemoteAgent
from zmqagents.conversations import Conversation, TextDelta, ToolCall, ToolResult, host

pytestmark = pytest.mark.integration

APPROVED = tool(approval_mode="always_require")(refund)


class LayeredModel(Model, ChatMiddlewareLayer, BaseChatClient):
    """A handoff workflow persists its history by middleware."""


def clerk(model, name="clerk", **options):
    return Agent(model, name=name, description=name, id=name, **options)


def magentic(model):
    answers = {"is_progress_being_made": "true", "is_in_loop": "false", "instruction_or_question": '"Go"'}
    answers["next_speaker"] = '"clerk"'

    def ledger(is_done):
        items = {**answers, "is_request_satisfied": is_done}.items()
        return "{" + ", ".join(f'"{key}": {{"reason": "", "answer": {value}}}' for key, value in items) + "}"

    manager = clerk(Model("facts", "plan", ledger("false"), ledger("true"), "Done."), "manager")
    return MagenticBuilder(participants=[clerk(model)], manager_agent=manager)


ORCHESTRATIONS = {
    "sequential": lambda model: SequentialBuilder(participants=[clerk(model)]),
    "concurrent": lambda model: ConcurrentBuilder(participants=[clerk(model), clerk(Model("B"), "other")]),
    "group chat": lambda model: GroupChatBuilder(
        participants=[clerk(model)], selection_func=lambda _: "clerk", max_rounds=1
    ),
    "handoff": lambda model: HandoffBuilder(
        participants=[first := clerk(model, require_per_service_call_history_persistence=True)]
    ).with_start_agent(first),
    "magentic": magentic,
}


@pytest.mark.parametrize("build", ORCHESTRATIONS.values(), ids=ORCHESTRATIONS)
async def test_restart_changes_nothing_that_a_workflows_model_sees(cluster, store, caplog, build):
    seen = {}
    for user, restarts in (("ann", False), ("bob", True)):
        model, runtime, requests, outcomes = LayeredModel("A"), None, (), []
        for text in ("one", "two"):
            if restarts or runtime is None:
                if runtime is not None:
                    await runtime.close()
                runtime = await cluster.host(state=store)
                await host(runtime, lambda model=model, user=user: build(model).build().as_agent(name=user))
            chat = Conversation(runtime, user, "1")
            try:
                response = await (chat.send(answers={requests[0].id: text}) if requests else chat.send(text))
            except RuntimeError as error:  # a Magentic workflow takes one task
                outcomes.append(type(error))
            else:
                requests = response.requests
                outcomes.append(response.text)
        seen[user] = model.heard, outcomes
        await runtime.close()

    assert seen["bob"] == seen["ann"]
    assert "one" in str(seen["bob"][0]) or build is magentic
    assert "workflow" not in "".join(record.message for record in caplog.records if record.name == "zmqagents")


@pytest.mark.parametrize("build", [agent, workflow])
@pytest.mark.parametrize("caller", ["Conversation", "named", "session"])
async def test_approval_survives_a_restart(cluster, there, here, store, build, caller):
    model = Model(CALL, "Refunded.")
    await agent_framework.host(there, lambda: build(model, tools=[APPROVED]))
    chat = Conversation(here, "desk", "ann")
    remote = RemoteAgent(here, "desk", conversation="ann" if caller == "named" else None)
    session = remote.create_session()
    if caller == "Conversation":
        [request] = (await within(chat.send("Refund it."))).requests
    else:
        [request] = (await within(remote.run("Refund it.", session=session))).user_input_requests
    await within(there.close())
    await host(await cluster.host(state=store), lambda: build(model, tools=[APPROVED]))

    if caller == "Conversation":
        response = await within((await chat.answer({request.id: True})).result())
    else:
        response = await within(
            remote.run(Message("user", [request.to_function_approval_response(True)]), session=session)
        )
    assert response.text == "Refunded."
    assert model.asked[-1][0][-1].contents[0].type == "function_result"


@dataclass
class Quote:
    price: int


class Seller(Executor):
    @handler
    async def offer(self, messages: list[Message], ctx: WorkflowContext) -> None:
        await ctx.request_info(Quote(7), Quote)

    @response_handler
    async def close_deal(self, offer: Quote, counter: Quote, ctx: WorkflowContext[None, str]) -> None:
        await ctx.yield_output(f"{offer.price} or {counter.price}")


async def test_workflow_asks_with_its_own_classes_across_a_restart(cluster, there, here, store):
    def shop():
        return WorkflowBuilder(start_executor=Seller("seller")).build().as_agent(name="shop")

    await host(there, shop)
    ann = Conversation(here, "shop", "ann")
    [request] = (await within(ann.send("How much?"))).requests
    await within(there.close())
    await host(await cluster.host(state=store), shop)

    assert request.arguments == {"price": 7}
    assert (await within(ann.send(answers={request.id: {"price": 5}}))).text == "7 or 5"


async def test_retry_replays_model_and_tool_with_its_changes_to_the_session(there):
    calls = []

    def refund(ctx: FunctionInvocationContext) -> str:
        calls.append("refund")
        ctx.session.state["refunds"] = ctx.session.state.get("refunds", 0) + 1
        return "paid"

    model = Model(CALL, ConnectionError(), "Done.")
    await host(there, agent(model, tools=[refund]))
    turn = await Conversation(there, "desk", "ann").submit("Refund it.", retry=Retry(backoff_s=0.01))

    assert (await within(turn.result())).text == "Done."
    assert (calls, len(model.asked)) == (["refund"], 3)
    assert (await RemoteAgent(there, "desk", conversation="ann").fetch_session()).state["refunds"] == 1
    parts = [part.message async for part in turn.parts()]
    assert parts[:2] == [ToolCall("1", "refund", {}), ToolResult("1", "refund", "paid")]


async def test_workflow_in_a_tool_remembers_across_a_restart(cluster, store):
    inner, call = Model("A"), Content.from_function_call("1", "desk", arguments='{"task": "note"}')
    for _ in range(2):
        runtime = await cluster.host(state=store)
        await host(runtime, lambda: clerk(Model(call, "Done."), tools=[workflow(inner).as_tool()]))
        await within(Conversation(runtime, "clerk", "ann").send("go"))
        await within(runtime.close())

    assert inner.heard.count("note") == 2


async def test_turn_that_was_submitted_before_any_host_ran_is_taken(cluster, there, store):
    ann = Conversation(there, "desk", "ann")
    turn = await ann.submit("one", turn_id="m1")
    await host(await cluster.host(state=store), agent(Model("A")))
    await there.wait_for_agents("desk.conversations")

    assert [(await within(one.result())).text for one in (ann.turn("m1"), turn)] == ["A", "A"]
    assert [entry.text for entry in await ann.history()] == ["one", "A"]


async def test_history_is_found_by_a_caller_that_has_seen_only_the_first_of_a_hosts_types(cluster, store, monkeypatch):
    first, caller = await cluster.host(state=store), await cluster.host()
    await host(first, agent(Model("A")))
    await Conversation(first, "desk", "ann").send("one")
    await first.close()
    await eventually(lambda: not caller.peers())
    ann = Conversation(caller, "desk", "ann")

    async def register_late(*arguments, register=agent_framework.agents.register):
        await caller.wait_for_agents("desk")
        assert (await ann.agent_id()).type == "desk"
        await register(*arguments)

    monkeypatch.setattr(agent_framework.agents, "register", register_late)
    await host(await cluster.host(state=store), agent(Model("A")))
    assert [entry.text for entry in await ann.history()] == ["one", "A"]


async def test_turns_that_were_sent_before_any_host_ran_are_answered(cluster):
    recipients = []

    class Watcher(DefaultInterventionHandler):
        async def on_send(self, message, *, message_context, recipient):
            recipients.append(recipient.type)
            return message

    caller = await cluster.host(intervention_handlers=[Watcher()])

    async def streamed():
        parts = Conversation(caller, "desk", "bob").stream("one")
        return "".join([part.text async for part in parts if isinstance(part, TextDelta)])

    ann = Conversation(caller, "desk", "ann")
    turns = asyncio.gather(ann.send("one"), streamed())
    await eventually(lambda: recipients == ["desk", "desk"])
    await host(await cluster.host(), agent(Model("A")))

    response, text = await within(turns)
    assert (response.text, text) == ("A", "A")
    assert [entry.text for entry in await ann.history()] == ["one", "A"]


class Tally(Executor):
    turns = 0
    extra = None

    @handler
    async def count(self, messages: list[Message], ctx: WorkflowContext[str, str]) -> None:
        self.turns += 1
        self.extra = {"object": object(), "lock": Lock()}.get(messages[-1].text)
        await ctx.yield_output(str(self.turns))

    async def on_checkpoint_save(self):
        return {"turns": self.turns, "extra": self.extra}

    async def on_checkpoint_restore(self, state):
        self.turns, self.extra = state["turns"], state["extra"]


def tally(executor_id="tally"):
    return WorkflowBuilder(start_executor=Tally(executor_id)).build().as_agent(name="desk")


@pytest.mark.parametrize(("text", "named"), [("object", r"\['tally'\]\['extra'\]"), ("lock", "Executor tally")])
async def test_unstorable_state_of_a_workflow_fails_the_turn(there, text, named):
    await host(there, tally)
    ann = Conversation(there, "desk", "ann")
    await within(ann.send("one"))
    with pytest.raises(SerializationError, match=named):
        await within(ann.send(text))
    assert (await within(ann.send("two"))).text == "2"


@pytest.mark.filterwarnings("ignore:AgentSession state value")
@pytest.mark.parametrize("value", [{7: "tea"}, ("tea",), Quote(7)], ids=["keys", "tuple", "class"])
@pytest.mark.parametrize("build", [agent, workflow])
async def test_session_that_would_change_in_the_store_fails_the_turn(there, build, value):
    def refund(ctx: FunctionInvocationContext) -> str:
        ctx.session.state["cart"] = {"items": value}
        return "paid"

    await host(there, lambda: build(Model(CALL, "Done.", "Hello."), tools=[refund]), keep_failed=build is agent)
    ann = Conversation(there, "desk", "ann")
    with pytest.raises(SerializationError, match=r"session.state\['cart'\]\['items'\]"):
        await within(ann.send("Refund it."))
    assert (await within(ann.send("Hi"))).text == "Hello."
    assert "cart" not in (await RemoteAgent(there, "desk", conversation="ann").fetch_session()).state


async def test_changed_workflow_restarts_but_one_that_refuses_its_state_fails(cluster, store, monkeypatch):
    async def deploy(executor_id):
        runtime = await cluster.host(state=store)
        await host(runtime, lambda: tally(executor_id))
        return runtime, Conversation(runtime, "desk", "ann")

    for executor_id in "tally", "renamed":
        runtime, ann = await deploy(executor_id)
        assert (await within(ann.send("Count"))).text == "1"
        await within(runtime.close())
    monkeypatch.setattr(Tally, "on_checkpoint_restore", lambda _, state: state["added"])
    _, ann = await deploy("renamed")
    with pytest.raises(SerializationError, match=r"added.*reset\(\)"):
        await within(ann.send("Count"))
    await within(ann.reset())
    assert (await within(ann.send("Count"))).text == "1"


@pytest.mark.filterwarnings("ignore:.*experimental")
@pytest.mark.parametrize("serve", [host, agent_framework.host], ids=["conversations", "agent_framework"])
async def test_history_outside_the_session_is_refused(cluster, tmp_path, serve):
    desk = agent(Model("A"), context_providers=[FileHistoryProvider(tmp_path)])

    with pytest.raises(TypeError, match=r"FileHistoryProvider of 'desk'.*extend InMemoryHistoryProvider"):
        await serve(cluster.make(), desk)


class Server(MCPStdioTool):
    """Only notes whether it runs: the framework's client needs a later MCP SDK than AutoGen's."""

    async def connect(self, **_):
        self.is_connected = True

    async def close(self):
        self.is_connected = False


async def test_mcp_servers_of_a_factory_are_stopped_but_no_shared_one(there):
    shared, own = Server("shared", "unused"), []

    def desk():
        own.append(Server("own", "unused"))
        return workflow(Model("A"), tools=[shared, own[-1]])

    await host(there, desk)
    await within(RemoteAgent(there, "desk").run("without a session"))
    await within(Conversation(there, "desk", "ann").send("hi"))
    assert [server.is_connected for server in own] == [False, True]
    await Conversation(there, "desk", "ann").delete()

    await eventually(lambda: not own[1].is_connected)
    assert shared.is_connected
