"""Work that a graph's retry begins anew may get another place, and still sends an equal message once."""

import asyncio
import uuid

import pytest
from autogen_core import AgentId, TopicId
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode

from tests.differential.effects.story import host_ledgers, lines_of
from tests.unit.runtime.durable.steps.scripts import calls, flaky, reach
from zmqagents import JobFailedError, Retry, conversations

pytestmark = pytest.mark.slow


@pytest.fixture
async def shop(host):
    await host_ledgers(host)
    return Shop(host)


def chain(*nodes):
    return StateGraph(MessagesState).add_sequence(nodes).add_edge(START, nodes[0].__name__)


class Shop:
    def __init__(self, runtime):
        self.runtime = runtime
        self.chat = conversations.Conversation(runtime, "shop", "ann")
        self.receipts = {}
        """The latest receipt for each text."""

    async def book(self, text):
        """Sends a job with the text, and an event that is always the same."""
        await self.runtime.publish_message("credit", TopicId("notes", "events"))
        self.receipts[text] = await (await self.runtime.submit(text, AgentId("ledger", "jobs"))).result()
        return self.receipts[text]

    async def booked(self):
        return await lines_of(self.runtime, "jobs"), len(await lines_of(self.runtime, "events"))

    async def run(self, builder):
        """Returns the warnings of a turn that has succeeded."""
        await conversations.host(self.runtime, builder.compile(), name="shop")
        turn = await self.chat.submit("Go", retry=Retry(attempts=4, backoff_s=0.01))
        await turn.result()
        return (await turn.status()).warnings

    def subagent(self):
        """Returns a function that has a subgraph book the last word of a task."""

        async def order(state):
            await self.book(state["messages"][-1].content.split()[-1])

        graph = chain(order).compile()
        return lambda task: graph.ainvoke({"messages": [task]})

    def tools(self, *, failures=0):
        """Returns a function that runs a model's calls, such as "order tea", in a ToolNode."""

        async def order(text: str) -> str:
            """Books."""
            receipt = await self.book(text)
            await flaky("tool", failures)
            return receipt

        async def look_up(text: str) -> str:
            """Only reads."""
            await flaky("tool", failures)
            return text

        def run(*texts):
            requests = [
                {"name": name, "args": {"text": text}, "id": uuid.uuid4().hex} for name, text in map(str.split, texts)
            ]
            return ToolNode([order, look_up]).ainvoke({"messages": [AIMessage("", tool_calls=requests)]})

        return run


def node_over(attempts, act):
    """A node that acts on the next item in each attempt, and fails in all but the last."""

    async def work(state):
        calls["work"] += 1
        await act(attempts[calls["work"] - 1])
        await flaky("model", len(attempts) - 1)

    return work


def in_series(function):
    async def act(items):
        for item in items:
            await function(item)

    return act


def in_parallel(function):
    return lambda items: asyncio.gather(*map(function, items))


# -- subgraphs


@pytest.mark.parametrize("each", [in_series, in_parallel])
@pytest.mark.parametrize(
    "later",
    [
        [["Please tea", "Please milk"]],
        [["Please milk", "Please tea"]],
        [["Please tea", "Get milk"]],
        [["Please tea"], ["Now tea", "Now milk"]],
    ],
    ids=["reworded", "reordered", "one resumes", "reworded twice"],
)
async def test_subagents_that_start_anew_send_equal_messages_once(shop, each, later):
    await shop.run(chain(node_over([["Get tea", "Get milk"], *later], each(shop.subagent()))))

    jobs, events = await shop.booked()
    assert (sorted(jobs), events) == (["milk", "tea"], 2)
    assert all(receipt.startswith(text) for text, receipt in shop.receipts.items())


async def test_subagent_that_starts_anew_stops_the_turn_before_it_sends_another_message(shop):
    with pytest.raises(JobFailedError, match="another message"):
        await shop.run(chain(node_over(["Get tea", "Get milk"], shop.subagent())))

    assert await shop.booked() == (["tea"], 1)


async def test_subagent_that_resumes_keeps_its_messages_from_a_later_node(shop):
    async def order_more(state):
        await shop.book("milk")

    attempts = [["Get tea", "Get milk"], ["Please tea", "Get milk"]]
    await shop.run(chain(node_over(attempts, in_series(shop.subagent())), order_more))

    assert await shop.booked() == (["tea", "milk", "milk"], 3)


async def test_job_that_a_restarted_subagent_has_taken_over_is_not_given_to_a_later_node(shop):
    async def order_more(state):
        await flaky("milkman")
        await shop.book("tea")

    await shop.run(chain(node_over(["Get tea", "Please tea"], shop.subagent()), order_more))

    assert await shop.booked() == (["tea", "tea"], 2)


async def test_subagent_starts_anew_after_its_node_has_sent_to_the_same_recipients(shop):
    subagent = shop.subagent()

    async def act(task):
        if task == "Please tea":
            await shop.book("milk")
        await subagent(task)

    await shop.run(chain(node_over(["Get tea", "Please tea"], act)))

    assert await shop.booked() == (["tea", "milk"], 2)


@pytest.mark.real_clock
@pytest.mark.parametrize("inner", ["subgraph", "tools"])
async def test_work_that_a_sync_node_begins_anew_sends_equal_messages_once(shop, inner):
    loop = asyncio.get_running_loop()

    def order(state: str) -> None:
        """Books."""
        asyncio.run_coroutine_threadsafe(shop.book("tea"), loop).result()

    def look_up(state: str) -> None:
        """Only reads."""

    def work(state):
        calls["work"] += 1
        if inner == "subgraph":
            subagent = StateGraph(MessagesState).add_node(order, input_schema=MessagesState).add_edge(START, "order")
            subagent.compile().invoke({"messages": [f"Wording {calls['work']}"]})
        else:
            names = ["order", "look_up"] if calls["work"] == 1 else ["look_up", "order"]
            requests = [{"name": name, "args": {"state": ""}, "id": uuid.uuid4().hex} for name in names]
            ToolNode([order, look_up]).invoke({"messages": [AIMessage("", tool_calls=requests)]})
        if calls["work"] == 1:
            raise ConnectionError("the provider is down")

    await shop.run(chain(work))

    assert await shop.booked() == (["tea"], 1)


# -- tool calls


@pytest.mark.parametrize("failures", [0, 2], ids=["finished", "unfinished"])
@pytest.mark.parametrize(
    ("first", "second", "jobs"),
    [
        ([["order tea", "look_up it"]], [["look_up it", "order tea"]], ["tea"]),
        ([["order tea", "order milk"]], [["order milk", "order tea"]], ["tea", "milk"]),
        ([["order tea", "look_up it"]], [["order milk", "order tea"]], ["tea", "milk"]),
        ([["order tea", "look_up it"]], [["look_up it"], ["order tea"]], ["tea"]),
    ],
    ids=["two tools", "one tool", "a new call first", "a later batch"],
)
async def test_tool_calls_in_another_order_send_equal_messages_once(shop, first, second, jobs, failures):
    tools = shop.tools(failures=failures)

    async def work(state):
        calls["work"] += 1
        for batch in first if calls["work"] == 1 else second:
            await tools(*batch)
        await flaky("model", 0 if failures else 1)

    warnings = await shop.run(chain(work))

    assert [warning for warning in warnings if "although it had finished" not in warning] == []
    assert await shop.booked() == (jobs, len(jobs))
    assert all(receipt.startswith(text) for text, receipt in shop.receipts.items())


async def test_tool_call_that_is_skipped_keeps_its_messages_from_a_new_one(shop):
    async def order(text: str) -> str:
        """Books."""
        return await shop.book(text)

    async def act(ids):
        requests = [{"name": "order", "args": {"text": "tea"}, "id": call_id} for call_id in ids]
        await ToolNode([order]).ainvoke({"messages": [AIMessage("", tool_calls=requests)]})

    await shop.run(chain(node_over(["a", "ab"], act)))

    assert await shop.booked() == (["tea", "tea"], 2)


# -- a turn that is retried after a later one


async def retried_after_a_later_turn(shop, order, *, retries_at):
    """Runs ``order`` and a node that fails once. The retry begins at ``order``, or a node before it."""

    async def look_up(state):
        pass

    async def route(state):
        texts = [message.content for message in state["messages"]]
        if texts[-1] == "Hello?":
            return []
        return retries_at if "Hello?" in texts else "order"

    async def answer(state):
        await flaky("model")

    builder = StateGraph(MessagesState).add_sequence([look_up, order, answer]).add_conditional_edges(START, route)
    await conversations.host(shop.runtime, builder.compile(), name="shop")
    failed = await shop.chat.submit("Go")
    await reach(failed, "failed")
    await shop.chat.send("Hello?")
    await failed.retry()
    await failed.result()
    return (await failed.status()).warnings


async def test_overtaken_turn_that_takes_another_way_sends_equal_messages_once(shop):
    async def order(state):
        await shop.book("tea")
        await shop.book("tea")

    assert await retried_after_a_later_turn(shop, order, retries_at="look_up") == ()
    assert await shop.booked() == (["tea", "tea"], 2)


async def test_overtaken_turn_that_takes_the_same_way_does_not_repeat_a_message_with_a_timestamp(shop):
    async def order(state):
        calls["clock"] += 1
        await shop.book(f"tea at {calls['clock']}")

    with pytest.raises(JobFailedError, match="another message"):
        await retried_after_a_later_turn(shop, order, retries_at="order")
    assert await shop.booked() == (["tea at 1"], 1)
