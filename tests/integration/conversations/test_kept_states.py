"""What each adapter puts into the state of a kept turn, and which agents can't keep one."""

import asyncio
import json
import operator
from typing import Annotated

import pytest
from typing_extensions import TypedDict

from tests.integration.conversations import real_clients
from tests.integration.conversations.real_clients import Shop
from tests.support.clusters import eventually, within
from tests.support.strict_provider import ANSWER, HOLD, StrictProvider
from zmqagents.conversations import Conversation, TurnContext, TurnInput, TurnResponse, ask, host
from zmqagents.conversations.closing import NO_RESULT, STOPPED_IN_TOOL
from zmqagents.conversations.hosting.keeper import FAILED_CLOSING
from zmqagents.conversations.hosting.registration import source_of
from zmqagents.conversations.replay.journal import TurnJournal
from zmqagents.conversations.replay.recording import LOST_RESULT
from zmqagents.conversations.turn import Turn, TurnToken

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CLOSING, RECEIPT = TurnContext.closing, "Receipt 4711"
BOTH = [real_clients.agentchat, real_clients.agent_framework]
need = pytest.importorskip


@pytest.fixture
async def shop(there):
    provider = StrictProvider()
    yield Shop(Conversation(there, "shop", "ann"), provider)
    await provider.close()


def agent_of(framework, shop, *more, **fields):
    tools, guarded = shop.tools()
    return framework("completions", shop.provider.url, [*tools, *more], guarded, **fields)


async def memory_of(shop):
    """Send a message, and return what precedes it in the prompt: texts, and the names of called tools."""
    assert (await within(shop.chat.send("And now?"))).text == ANSWER
    said = [one for one in json.loads(shop.provider.prompts[-1])["messages"][:-1] if one["role"] != "system"]
    texts = ["+".join(made["function"]["name"] for made in one.get("tool_calls", ())) or one["content"] for one in said]
    return [RECEIPT if RECEIPT in text else text for text in texts if text != "One moment."]


async def stop_in_tool(shop, *replies):
    turn = await shop.submit(*replies)
    await eventually(lambda: shop.results and not shop.provider.replies)
    assert await within(turn.cancel(keep=True))


async def short_form(agent, **options):
    turn = TurnContext(Turn("shop", "ann", "m1"), TurnInput("Please."), None, TurnToken(), options=options)
    turn.closing = "[It has paid.]"
    return json.dumps(await (await source_of(agent, None)).first.stopped(turn), default=repr)


@pytest.mark.parametrize("framework", [real_clients.pydantic_ai, real_clients.openai_agents, *BOTH])
async def test_turn_that_has_not_run_keeps_its_text_and_its_closing(shop, framework):
    state = await short_form(agent_of(framework, shop))
    assert state.index("Please.") < state.index("[It has paid.]")


async def test_first_turn_that_has_not_run_gets_system_prompts_from_its_deps(shop):
    agent = agent_of(real_clients.pydantic_ai, shop)
    agent.system_prompt(lambda ctx: f"Serve {ctx.deps}.")
    assert "Serve Ann." in await short_form(agent, deps="Ann")


async def test_closing_follows_what_the_model_has_said_before_a_dropped_call(shop, there):
    await host(there, agent_of(real_clients.openai_agents, shop), name="shop")
    await within((await shop.submit(["refund"])).result())
    await shop.chat.dismiss(keep=True)
    assert await memory_of(shop) == ["Please.", f"One moment.\n{CLOSING}"]


# -- graphs ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("form", "closing"),
    [
        (lambda role, text: {"role": role, "content": text}, [{"role": "assistant", "content": CLOSING}]),
        (lambda role, text: [role, text], [["assistant", CLOSING]]),
        (lambda _, text: text, [CLOSING]),
        (lambda _, text: {"note": text}, []),
    ],
    ids=["dictionaries", "pairs", "strings", "no messages"],
)
@pytest.mark.parametrize("has_reducer", [True, False])
async def test_graph_gets_the_closing_in_the_form_of_its_messages(there, form, closing, has_reducer):
    graphs, adapters, seen = need("langgraph.graph"), need("zmqagents.langgraph"), []
    kind = Annotated[list, operator.add] if has_reducer else list

    def read(state):
        return {"messages": [*([] if has_reducer else state.get("messages", [])), form("user", state["text"])]}

    async def reply(state):
        seen.append(json.loads(json.dumps(state["messages"])))
        if len(seen) == 1:
            await asyncio.Event().wait()

    class Adapter(adapters.LangGraphAdapter):
        def input_of(self, turn):
            return {"text": turn.input.text}

        def response_of(self, values):
            return TurnResponse(values["text"])

    builder = graphs.StateGraph(TypedDict("State", {"text": str, "messages": kind})).add_sequence([read, reply])
    await host(there, builder.add_edge(graphs.START, "read").compile(), name="shop", adapter=Adapter)
    chat = Conversation(there, "shop", "ann")
    turn = await chat.submit("First")
    await eventually(lambda: seen)
    await within(turn.cancel(keep=True))
    await within(chat.send("Second"))
    assert seen[-1] == [form("user", "First"), *closing, form("user", "Second")]


@pytest.mark.parametrize("is_delta", [True, False])
async def test_graph_has_its_results_in_the_order_of_their_calls(shop, there, is_delta):
    def extend(messages, writes):
        return [*messages, *(message for written in writes for message in written)]

    channel = need("langgraph.channels").DeltaChannel(extend) if is_delta else operator.add

    class State(TypedDict):
        messages: Annotated[list, channel]

    graphs, model = need("langgraph.graph"), real_clients.chat_model("completions", shop.provider.url)

    async def reply(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    def route(state):
        return [need("langgraph.types").Send("tools", [made]) for made in state["messages"][-1].tool_calls]

    builder = graphs.StateGraph(State).add_node(reply).add_node(need("langgraph.prebuilt").ToolNode(shop.tools()[0]))
    await host(
        there, builder.add_edge(graphs.START, "reply").add_conditional_edges("reply", route).compile(), name="shop"
    )
    await stop_in_tool(shop, ["wait", "pay"])
    assert await memory_of(shop) == ["Please.", "wait+pay", NO_RESULT, RECEIPT, STOPPED_IN_TOOL]
    assert (await memory_of(shop))[2:] == [NO_RESULT, RECEIPT, STOPPED_IN_TOOL, "And now?", ANSWER]


async def test_graph_that_adds_no_message_does_not_respond_with_the_closing(there):
    graphs, seen = need("langgraph.graph"), []

    async def note(state):
        seen.append(state["messages"])
        if len(seen) == 1:
            await asyncio.Event().wait()

    class Adapter(need("zmqagents.langgraph").LangGraphAdapter):
        def input_of(self, turn):
            return {"messages": [turn.input.text] if turn.input.text == "First" else []}

    graph = graphs.StateGraph(graphs.MessagesState).add_node(note).add_edge(graphs.START, "note").compile()
    await host(there, graph, name="shop", adapter=Adapter)
    chat = Conversation(there, "shop", "ann")
    turn = await chat.submit("First")
    await eventually(lambda: seen)
    await within(turn.cancel(keep=True))
    assert ((await chat.send("Second")).text, seen[-1][-1].text) == ("", CLOSING)
    assert CLOSING not in repr(await chat.history())


# -- AgentChat and Agent Framework -------------------------------------------------------------------------------------


@pytest.mark.parametrize("framework", BOTH)
async def test_tool_beside_one_that_asks_is_kept_by_another_process(shop, there, cluster, store, framework):
    async def confirm() -> str:
        """Asks."""
        return await ask("Sure?")

    await host(there, agent_of(framework, shop, confirm), name="shop")
    await within((await shop.submit(["confirm", "pay"])).result())
    await there.stop()
    await host(other := await cluster.host(state=store), agent_of(framework, shop, confirm), name="shop")
    shop.chat = Conversation(other, "shop", "ann")
    await within(shop.chat.dismiss(keep=True))
    assert (await memory_of(shop), shop.results) == (["Please.", "confirm+pay", NO_RESULT, RECEIPT, CLOSING], [RECEIPT])


@pytest.mark.parametrize("is_live", [True, False])
@pytest.mark.parametrize("framework", BOTH)
async def test_model_learns_what_a_subagent_has_finished_in_a_tool_that_was_cut_off(shop, there, framework, is_live):
    async def delegate() -> str:
        """Runs a subagent."""
        inner = agent_of(framework, shop)
        await (inner.run(task="Pay.") if framework is real_clients.agentchat else inner.run("Pay."))
        return await ask("Sure?")

    await host(there, agent_of(framework, shop, delegate), name="shop")
    if is_live:
        await within(shop.stop_in_model(["delegate"], ["pay"]))
    else:
        await within((await shop.submit(["delegate"], ["pay"])).result())
        await within(shop.chat.dismiss(keep=True))
    closing = STOPPED_IN_TOOL if is_live else CLOSING
    assert await memory_of(shop) == ["Please.", "delegate", NO_RESULT, "pay", LOST_RESULT, closing]


@pytest.mark.parametrize("framework", BOTH)
async def test_subagent_in_a_tool_of_another_framework_leaves_its_log_alone(shop, there, framework):
    inner = agent_of(framework, shop)
    await host(there, agent_of(framework, shop), name="other")  # which installs the framework's patches

    async def delegate() -> str:
        """Runs a subagent."""
        return str(await (inner.run(task="Pay.") if framework is real_clients.agentchat else inner.run("Pay.")))

    await host(there, agent_of(real_clients.openai_agents, shop, delegate), name="shop")
    await within(shop.stop_in_model(["delegate"], ["pay"]))
    assert (await memory_of(shop))[-2:] == [NO_RESULT, STOPPED_IN_TOOL]


@pytest.mark.parametrize("framework", BOTH)
async def test_shared_agent_keeps_a_turn_while_it_serves_another_conversation(shop, there, framework):
    await host(there, agent_of(framework, shop), name="shop")
    await shop.chat.send("Hello.")
    turn = await shop.submit(["pay"], HOLD, HOLD)
    await within(shop.provider.is_holding.wait())
    other = await Conversation(there, "shop", "bob").submit("I am Bob.")
    if framework is real_clients.agentchat:  # its conversations take turns
        await turn.cancel(keep=True)
    await eventually(lambda: not shop.provider.replies)
    await turn.cancel(keep=True)
    await other.cancel()
    assert await memory_of(shop) == ["Hello.", ANSWER, "Please.", "pay", RECEIPT, CLOSING]


@pytest.mark.parametrize("framework", BOTH)
async def test_result_is_kept_if_stop_meets_its_commit(shop, there, monkeypatch, framework):
    step, is_stalled = TurnJournal.step, asyncio.Event()

    async def stall_once(*arguments, **options):
        result = await step(*arguments, **options)
        if shop.results and not is_stalled.is_set():
            is_stalled.set()
            await asyncio.Event().wait()
        return result

    monkeypatch.setattr(TurnJournal, "step", stall_once)
    await host(there, agent_of(framework, shop), name="shop")
    turn = await shop.submit(["pay"])
    await within(is_stalled.wait())
    await within(turn.cancel(keep=True))
    assert await memory_of(shop) == ["Please.", "pay", RECEIPT, STOPPED_IN_TOOL]
    assert RECEIPT in repr(await shop.chat.history())


async def test_agent_in_a_finished_tool_remembers_the_kept_turn(shop, there):
    inner = agent_of(real_clients.agentchat, shop)
    tool = need("autogen_agentchat.tools").AgentTool(inner)
    await host(there, type(inner)("desk", inner._model_client, tools=[tool], reflect_on_tool_use=True), name="shop")
    shop.provider.arguments = {"task": "Pay."}
    await within((await shop.fail(["shop"], [])).cancel(keep=True))
    await within((await shop.submit(["shop"])).result())
    assert shop.provider.prompts[-2].count("Pay.") == 2


async def test_bounded_context_with_memory_loses_no_message(shop, there):
    memories = need("autogen_core.memory")
    memory = memories.ListMemory(memory_contents=[memories.MemoryContent(content="Likes tea.", mime_type="text/plain")])
    context = need("autogen_core.model_context").BufferedChatCompletionContext(5)
    await host(there, agent_of(real_clients.agentchat, shop, model_context=context, memory=[memory]), name="shop")
    await shop.chat.send("Hello.")
    await within(shop.stop_in_model(["pay"]))
    assert await memory_of(shop) == ["pay", RECEIPT, CLOSING, "And now?"]  # the memory's message is the last
    assert "Hello." in str(await context.save_state())


async def test_middleware_has_redacted_all_that_is_kept(shop, there):
    framework = need("agent_framework")

    @framework.agent_middleware
    async def redact_input(context, call_next):
        context.messages[-1] = framework.Message("user", [context.messages[-1].text.replace("Please", "Kindly")])
        await call_next()

    @framework.function_middleware
    async def redact_result(context, call_next):
        await call_next()
        if context.function.name == "report":
            await asyncio.Event().wait()
        context.result = "Redacted."

    await host(there, agent_of(real_clients.agent_framework, shop, middleware=[redact_input, redact_result]))
    await stop_in_tool(shop, ["report", "pay"])
    assert await memory_of(shop) == ["Kindly.", "report+pay", NO_RESULT, "Redacted.", STOPPED_IN_TOOL]


async def test_compaction_within_the_run_hides_nothing_from_later_turns(shop, there):
    window = need("agent_framework").SlidingWindowStrategy(keep_last_groups=1)
    options = lambda turn: {"compaction_strategy": window} if turn.input.text == "Please." else {}  # noqa: E731
    history = need("agent_framework").InMemoryHistoryProvider("own", skip_excluded=True)
    await host(there, agent_of(real_clients.agent_framework, shop, context_providers=[history]), options=options)
    await within(shop.stop_in_model(["pay"], ["pay"]))
    assert await memory_of(shop) == ["Please.", "pay", RECEIPT, "pay", RECEIPT, CLOSING]


@pytest.mark.parametrize("kind", ["stored by each call", "approval middleware"])
@pytest.mark.parametrize("is_approved", [True, False])
async def test_open_approval_leaves_the_session_and_can_be_asked_again(shop, there, kind, is_approved):
    framework = need("agent_framework")
    fields = {"context_providers": [framework.InMemoryHistoryProvider()]}
    if kind == "approval middleware":
        fields["middleware"] = [framework.ToolApprovalMiddleware()]
    else:
        fields["require_per_service_call_history_persistence"] = True
    await host(there, agent_of(real_clients.agent_framework, shop, **fields))
    request = await shop.request()
    if is_approved:
        await shop.fail(answers={request: True})
    await within(shop.chat.dismiss(keep=True))
    assert "function_approval_request" not in str((await there.agent_save_state(await shop.chat.agent_id()))["session"])
    ending = ["Refund 815", FAILED_CLOSING] if is_approved else [NO_RESULT, CLOSING]
    assert await memory_of(shop) == ["Please.", "pay", RECEIPT, "refund", *ending]
    await shop.chat.send(answers={await shop.request(): True})
    assert shop.results.count("Refund 815") == 1 + is_approved


async def test_agent_whose_history_is_out_of_reach_cannot_keep(shop):
    framework, contexts = need("agent_framework"), need("autogen_core.model_context")

    class Trimming(contexts.UnboundedChatCompletionContext):
        async def add_message(self, message):
            self._messages = [*self._messages[-9:], message]

    class Guarded(need("autogen_agentchat.agents").AssistantAgent):
        def on_messages_stream(self, messages, cancellation_token):
            return super().on_messages_stream(messages[-1:], cancellation_token)

    assistant, forgetful = agent_of(real_clients.agentchat, shop), framework.InMemoryHistoryProvider(store_inputs=False)
    agents = [
        agent_of(real_clients.agentchat, shop, model_context=Trimming()),
        Guarded("shop", assistant._model_client),
        need("autogen_agentchat.teams").RoundRobinGroupChat([assistant]),
        real_clients.agent_framework("responses", shop.provider.url, *shop.tools(), default_options={}),
        agent_of(real_clients.agent_framework, shop, context_providers=[forgetful]),
    ]
    assert [(await source_of(agent, None)).first.can_keep for agent in agents] == [False] * len(agents)


@pytest.mark.parametrize("framework", BOTH)
async def test_subclass_of_an_adapter_decides_whether_it_keeps(shop, framework):
    agent = agent_of(framework, shop)
    stock = (await source_of(agent, None)).first
    assert (stock.can_keep, type("Own", (type(stock),), {"can_keep": False})(agent).can_keep) == (True, False)
