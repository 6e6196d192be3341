"""Stored conversations leave memory, unless they would lose something."""

import asyncio
import gc
import math
from functools import partial

import pytest
from autogen_agentchat.agents import AssistantAgent, BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import TextMessage
from autogen_agentchat.teams import RoundRobinGroupChat
from autogen_core import AgentId
from autogen_core.memory import ListMemory
from autogen_ext.models.replay import ReplayChatCompletionClient

from tests.conformance.speakers import Speaker
from tests.integration.conversations.plain import PlainAdapter, PlainAgent, echo
from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.timeouts import NEVER_S
from zmqagents.agentchat.wire import ChatControl
from zmqagents.conversations import Conversation, host
from zmqagents.conversations.hosting.captured import Captures
from zmqagents.errors import ConfigError
from zmqagents.runtime.activations import eviction

pytestmark = pytest.mark.integration

MODEL = ReplayChatCompletionClient(
    [], model_info={**ReplayChatCompletionClient([]).model_info, "function_calling": True}
)


@pytest.fixture(autouse=True)
def _small_bound(monkeypatch):
    monkeypatch.setattr(eviction, "MAX_EVICTABLE", 2)
    monkeypatch.setattr(eviction, "MIN_IDLE_S", 0)
    monkeypatch.setattr(eviction, "SCAN_S", 0.01)


def in_memory(runtime, name="plain"):
    return {key.partition("/")[2] for key in registry_of(runtime).catalog.instances if key.startswith(f"{name}/")}


async def say(runtime, users, text="hi", name="plain"):
    return [(await within(Conversation(runtime, name, user).send(text))).text for user in users]


async def test_least_recently_used_conversations_leave_and_continue(hosted, here, there):
    await hosted()
    await say(here, "abcd")
    await say(here, "a", "again")
    await eventually(lambda: in_memory(there) == {"a", "d"})
    assert await say(here, "abc", "bye") == ["hi again bye", "hi bye", "hi bye"]


async def test_running_turn_stays_while_its_stream_is_read(hosted, here, there):
    release = asyncio.Event()

    async def respond(turn):
        text = await echo(turn)
        if turn.input.text == "slow":
            await release.wait()
        return text

    turn = await (await hosted(respond)).submit("slow")
    await eventually(lambda: in_memory(there) == {"ann"})
    await say(here, "abcd")
    await eventually(lambda: in_memory(there) == {"ann", "c", "d"})
    release.set()
    assert (await within(turn.result())).text == "slow"
    assert await say(here, ["ann"]) == ["slow hi"]


async def test_idle_s_of_host_unloads_below_the_bound(hosted, here, there):
    await hosted(idle_s=0.02)
    await say(here, "a")
    await eventually(lambda: not in_memory(there))
    assert await say(here, "a") == ["hi hi"]


async def test_infinite_idle_s_overrides_the_bound_and_the_setting(cluster, store):
    runtime = await cluster.host(state=store, idle_s=0.01)
    await host(runtime, lambda: Speaker("stays"), idle_s=math.inf)
    await host(runtime, lambda: Speaker("leaves"))
    await say(runtime, "abcd", name="stays")
    await say(runtime, "a", name="leaves")
    await eventually(lambda: not in_memory(runtime, "leaves"))
    assert in_memory(runtime, "stays") == set("abcd")


@pytest.mark.parametrize("idle_s", [0, -1, "60", True, math.nan])
async def test_invalid_idle_s_is_refused(hosted, idle_s):
    with pytest.raises(ConfigError, match="idle_s="):
        await hosted(idle_s=idle_s)


async def test_node_forgets_a_conversation_whose_turn_has_failed(hosted, there):
    async def fail(turn):
        raise LookupError

    with pytest.raises(LookupError):
        await within((await (await hosted(fail)).submit("hi")).result())
    await eventually(lambda: not len(lifecycle_of(there).running.node.agents.activations))


async def test_evicted_agents_are_freed_although_their_client_retains_its_calls(there):
    class Poet(AssistantAgent):
        pass

    model = ReplayChatCompletionClient(["a poem"] * 8)
    await host(there, lambda: Poet("poet", model))
    await say(there, "abcdefgh", name="poet")
    await eventually(lambda: len(in_memory(there, "poet")) <= 3)  # and the factory's first result
    await eventually(lambda: gc.collect() is None or sum(type(one) is Poet for one in gc.get_objects()) <= 3)


# -- max_idle_bytes ------------------------------------------------------------------------------------------------

LONG = "x" * 10_000  # it is stored in the adapter's state and in the history


async def acknowledge(turn):
    return f"{len(turn.state or [])} earlier"


@pytest.fixture
def bounded(cluster, store, monkeypatch):
    """Returns a host on which only growth starts a scan, and two conversations with a long text fit."""
    monkeypatch.setattr(eviction, "MAX_EVICTABLE", 100)
    monkeypatch.setattr(eviction, "MIN_IDLE_S", NEVER_S)
    monkeypatch.setattr(eviction, "SCAN_S", NEVER_S)
    monkeypatch.setattr(eviction, "SCAN_BYTES", 1)

    async def start(**options):
        runtime = await cluster.host(state=store, max_idle_bytes=5 * len(LONG))
        await host(runtime, PlainAgent(acknowledge), adapter=PlainAdapter, **options)
        return runtime

    return start


async def test_conversations_beyond_max_idle_bytes_leave_at_once_and_continue(bounded):
    runtime = await bounded()
    await say(runtime, "abcd", LONG)
    await say(runtime, "e")
    await eventually(lambda: in_memory(runtime) == {"c", "d", "e"})
    assert await say(runtime, "abcd") == ["1 earlier"] * 4


async def test_conversations_that_only_a_query_has_loaded_count_too(bounded):
    runtime = await bounded()
    await say(runtime, "abcdef", LONG)
    await eventually(lambda: not in_memory(runtime) & set("abc"))
    for user in "abc":
        assert (await within(Conversation(runtime, "plain", user).history()))[0].text == LONG
    await eventually(lambda: not in_memory(runtime) & set("def"))


async def test_newest_idle_conversation_stays_whatever_its_size(cluster, store):
    runtime = await cluster.host(state=store, max_idle_bytes=0)
    await host(runtime, PlainAgent(), adapter=PlainAdapter)
    await say(runtime, "ab")
    await eventually(lambda: in_memory(runtime) == {"b"})


async def test_conversations_of_a_host_with_infinite_idle_s_stay_and_do_not_count(bounded):
    runtime = await bounded(name="stays", idle_s=math.inf)
    await host(runtime, PlainAgent(acknowledge), adapter=PlainAdapter)
    await say(runtime, "abc", LONG)
    await say(runtime, "abcd", LONG, name="stays")
    await eventually(lambda: in_memory(runtime) == {"b", "c"})
    assert in_memory(runtime, "stays") == set("abcd")


# -- what must stay ------------------------------------------------------------------------------------------------


class Stateless(BaseChatAgent):
    produced_message_types = (TextMessage,)

    def __init__(self, greeting="hello"):
        super().__init__("desk", "")
        self.greeting = greeting

    async def on_messages(self, messages, cancellation_token):
        return Response(chat_message=TextMessage(source=self.name, content=self.text()))

    async def on_reset(self, cancellation_token):
        pass

    def text(self):
        return self.greeting


class Counting(Stateless):
    count = 0

    def text(self):
        self.count += 1
        return str(self.count)


async def test_agents_with_unsaved_state_stay(there, caplog):
    await host(there, Counting)
    await host(there, Stateless, name="other")
    await say(there, "abcd", name="desk")
    await say(there, "abcd", name="other")
    await eventually(lambda: in_memory(there, "other") == {"c", "d"})
    assert await say(there, "abcd", name="desk") == ["2"] * 4
    assert caplog.text.count("the attribute 'count' of Counting") == 1


async def test_paused_agent_stays(there):
    await host(there, lambda: Speaker("desk"))
    await say(there, "ab", name="desk")
    await there.send_message(ChatControl("pause"), AgentId("desk", "b"))
    await say(there, "cdef", name="desk")
    await eventually(lambda: in_memory(there, "desk") - {"a"} == {"b", "e", "f"})


# -- what a factory's agents capture -------------------------------------------------------------------------------

SHARED = []


def with_tool(tool):
    return AssistantAgent("desk", MODEL, tools=[tool])


def with_closure(captured):
    def add(item: str) -> str:
        return str(captured)

    return with_tool(add)


def with_counter():
    count = 0

    def add(item: str) -> str:
        nonlocal count
        count += 1
        return str(count)

    return with_tool(add)


def add_to(cart: list, item: str) -> str:
    return item


class Cart:
    def add(self, item: str) -> str:
        return item


SHARED_CART = Cart()


def graph(captured):
    graphs = pytest.importorskip("langgraph.graph")
    builder = graphs.StateGraph(graphs.MessagesState).add_node("reply", lambda state: {"messages": [str(captured)]})
    return builder.add_edge(graphs.START, "reply").compile()


def pydantic_agent(captured):
    def look() -> str:
        return str(captured)

    return pytest.importorskip("pydantic_ai").Agent("test", tools=[look])


def framework_agent(captured):
    def look() -> str:
        return str(captured)

    framework = pytest.importorskip("agent_framework")
    return framework.Agent(client=SHARED_CART, tools=[look])


def openai_assistant():
    client = pytest.importorskip("autogen_ext.models.openai").OpenAIChatCompletionClient
    return AssistantAgent("desk", client(model="gpt-4o", api_key="none", base_url="http://127.0.0.1:0"))


RESTORABLE = {
    "assistant": lambda: AssistantAgent("desk", MODEL),
    "own client": openai_assistant,
    "team": lambda: RoundRobinGroupChat([Speaker("one"), Stateless()]),
    "constant": lambda: with_closure(("ann", 1)),
    "shared list": lambda: with_closure(SHARED),
    "shared method": lambda: with_tool(SHARED_CART.add),
    "graph": lambda: graph(SHARED),
    "pydantic": lambda: pydantic_agent(SHARED),
    "framework": lambda: framework_agent(SHARED),
}
UNSAVED = {
    "list": lambda: with_closure([]),
    "list in a tuple": lambda: with_closure(([],)),
    "inner agent": lambda: with_closure(AssistantAgent("inner", MODEL)),
    "variable": with_counter,
    "partial": lambda: with_tool(partial(add_to, [])),
    "method": lambda: with_tool(Cart().add),
    "memory": lambda: AssistantAgent("desk", MODEL, memory=[ListMemory()]),
    "attribute": Counting,
    "mutable attribute": lambda: Stateless([]),
    "member": lambda: RoundRobinGroupChat([Counting()]),
    "no framework": Cart,
    "graph": lambda: graph([]),
    "pydantic": lambda: pydantic_agent([]),
    "framework": lambda: framework_agent([]),
}


@pytest.mark.parametrize("factory", RESTORABLE.values(), ids=RESTORABLE)
def test_configuration_and_shared_objects_are_no_state(factory):
    assert Captures(factory(), Captures(factory())).state == ""


@pytest.mark.parametrize("factory", UNSAVED.values(), ids=UNSAVED)
def test_what_a_factory_creates_for_the_application_is_state(factory):
    assert Captures(factory(), Captures(factory())).state
