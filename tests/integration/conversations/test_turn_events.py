"""``publish_to`` and ``on_turn_ended``: one event for each turn that ends, and the manual's recipe for approvers."""

import asyncio
import re
from pathlib import Path

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, event, rpc, type_subscription
from pydantic_ai import Agent, Tool

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.support.clusters import eventually, within
from tests.support.sampling import kill_points
from zmqagents import Retry, User
from zmqagents.conversations import Conversation, TurnEnded, ask, host
from zmqagents.errors import ConfigError
from zmqagents.runtime.runtime import internals_of
from zmqagents.runtime.schema import DEAD
from zmqagents.testing import AgentCluster, crash_test, effect

pytestmark = [pytest.mark.integration, pytest.mark.slow]

DAY_S = 86_400


async def respond(turn):
    await turn.step("model", lambda: asyncio.sleep(0), is_tool=False)
    if "ask" in turn.input.text:
        await ask("Sure?", arguments={"order": [7]})
    if "fail" in turn.input.text:
        raise ConnectionError
    if "hang" in turn.input.text:
        await asyncio.Event().wait()
    return "Done"


@type_subscription("turns")
class Listener(RoutedAgent):
    def __init__(self, queue):
        super().__init__("Listens")
        self.queue, self.heard = queue, []

    @event
    async def on_end(self, message: TurnEnded, ctx: MessageContext) -> None:
        history = await Conversation(self.runtime, message.name, ctx.topic_id.source).history()
        self.heard.append([message.turn_id, message.outcome, message.turn_id in [one.turn_id for one in history]])
        self.queue.put_nowait(message)

    @rpc
    async def on_question(self, message: str, ctx: MessageContext) -> list:
        return sorted(self.heard)

    async def save_state(self):
        return {"heard": self.heard}

    async def load_state(self, state):
        self.heard = list(state["heard"])


async def host_plain(runtime, agent=None, **options):
    await host(runtime, agent or PlainAgent(respond), adapter=KeepingAdapter, publish_to="turns", **options)


@pytest.fixture
async def ann():
    """A conversation. ``ended()`` returns the next event, which a process without a store has received."""
    queue = asyncio.Queue()
    async with AgentCluster() as cluster:
        worker, client = cluster.runtime(state=cluster.store), cluster.runtime()
        await host_plain(worker)
        await Listener.register(client, "listener", lambda: Listener(queue))
        await worker.start()
        await client.start()
        await within(asyncio.gather(worker.wait_for_agents("listener"), client.wait_for_agents("plain")))
        chat = Conversation(client, "plain", "c1")
        chat.worker, chat.cluster, chat.ended = worker, cluster, lambda: within(queue.get())
        yield chat
        await cluster.advance(0)
        assert queue.empty()


async def test_turn_publishes_once_and_a_failed_call_or_a_dismissal_never(ann):
    user = User("ann", groups={"staff"})
    with pytest.raises(ConnectionError):
        await ann.send("fail")
    for _ in range(2):
        response = await ann.send("ask", turn_id="m1", user=user)
    assert await ann.ended() == TurnEnded("plain", "c1", "m1", "succeeded", user, response.requests)
    assert [await ann.dismiss(turn_id=one) for one in ("m0", "m1", "m1")] == [False, True, False]


async def test_only_the_final_failure_publishes_with_the_requests_that_it_leaves_open(ann):
    await ann.submit("ask and fail")
    [request] = (await ann.ended()).requests
    turn = await ann.answer({request.id: 1}, turn_id="m2", user="ann", retry=Retry(attempts=3, backoff_s=0.01))
    failed = TurnEnded("plain", "c1", "m2", "failed", User("ann"), (request,))
    assert await ann.ended() == failed
    await (await turn.job()).retry()
    assert await ann.ended() == failed


@pytest.mark.parametrize("keep", [False, True])
async def test_cancelled_turn_publishes_whether_it_was_queued_or_running(ann, keep):
    running, queued = await ann.submit("hang"), await ann.submit("Hi", user="ann")
    await queued.cancel()
    assert await ann.ended() == TurnEnded("plain", "c1", queued.id, "cancelled", User("ann"))
    await running.cancel(keep=keep)
    assert await ann.ended() == TurnEnded("plain", "c1", running.id, "cancelled")


async def test_turn_that_is_cancelled_while_all_hosts_are_down_publishes_after_the_restart(ann):
    await ann.worker.stop()
    other = ann.cluster.runtime(state=ann.cluster.store)
    await other.start()
    await (await Conversation(other, "plain", "c1").submit("Hi", turn_id="m1")).cancel()
    await host_plain(other)
    assert await ann.ended() == TurnEnded("plain", "c1", "m1", "cancelled")


@pytest.mark.parametrize(("topic", "text"), [("turns", "needs a state store"), ("a b", "write a topic type")])
async def test_host_refuses_what_it_cannot_publish(topic, text):
    async with AgentCluster() as cluster:
        with pytest.raises(ConfigError, match=text):
            await host(cluster.runtime(), PlainAgent(), adapter=KeepingAdapter, publish_to=topic)


async def test_persisted_subscriber_hears_of_each_turn_once_and_after_its_commit_whenever_the_worker_dies():
    async def setup(runtime):
        await Listener.register(runtime, "listener", lambda: Listener(asyncio.Queue()))
        await host_plain(runtime)

    async def scenario(runtime, cluster):
        chat = Conversation(runtime, "plain", "c1")
        await chat.submit("fail", turn_id="m1")
        await (await chat.submit("Hi", turn_id="m2")).result()
        await cluster.advance(60)
        return await runtime.send_message("heard?", AgentId("listener", "c1"))

    expected = [["m1", "failed", False], ["m2", "succeeded", True]]
    await crash_test(
        setup, scenario, check=lambda outcome: outcome.result == expected, ignore=["no_effects"], max_runs=kill_points()
    )


async def test_recipe_notifies_and_declines_after_two_days_whenever_the_worker_dies():
    async def send_mail(group, link, *, key):
        effect("mail", group, key=key)
        links.append(link)

    page = (Path(__file__).parents[3] / "docs" / "approvals.md").read_text()
    [code] = [one for one in re.findall(r"```py\n(.*?)```", page, re.DOTALL) if "on_turn_ended" in one]
    agent = Agent("test", tools=[Tool(lambda: "Refunded", name="refund", requires_approval=True)])
    app, links = {"agent": agent, "send_mail": send_mail}, []
    exec(code, app)

    async def scenario(runtime, cluster):
        chat = Conversation(runtime, "support", "c1")
        await (await chat.submit("Refund", turn_id="m1", user="ann")).result()
        await cluster.advance(2 * DAY_S - 600)
        [request] = await chat.pending()
        assert links[-1].endswith(request.approval_id)
        await cluster.advance(1_200)
        return [entry.text for entry in await chat.history()]

    expected = ["Refund", "", "", '{"refund":"expired"}']
    await crash_test(app["setup"], scenario, check=lambda outcome: outcome.result == expected, max_runs=kill_points())


async def test_failing_function_is_retried_and_becomes_a_dead_letter_without_repeating_the_event(ann):
    calls = []

    def notify(ended):
        calls.append(ended)
        raise ConnectionError

    await host_plain(ann.worker, PlainAgent(respond, "loud"), on_turn_ended=notify)
    await Conversation(ann.worker, "loud", "c1").send("Hi", turn_id="m1", user="ann")
    published = await ann.ended()
    await ann.cluster.advance(3_600)
    assert calls == [published] * 8
    [letter] = await internals_of(ann.worker).records().store.queued_records(DEAD.name, (0, ""), 9)
    assert "on_turn_ended" in letter.key


async def test_slow_function_holds_up_no_other_call(ann):
    calls, may_return = [], asyncio.Event()

    async def notify(ended):
        calls.append(ended.turn_id)
        await may_return.wait()

    await host(ann.worker, PlainAgent(respond, "loud"), adapter=KeepingAdapter, on_turn_ended=notify)
    for turn_id in ("m1", "m2"):
        await Conversation(ann.worker, "loud", "c1").send("Hi", turn_id=turn_id)
    await eventually(lambda: sorted(calls) == ["m1", "m2"])
    may_return.set()


@pytest.mark.parametrize("outcome", ["succeeded", "failed"])
async def test_turn_that_ends_while_its_worker_stops_publishes_at_the_next(ann, outcome):
    has_begun = asyncio.Event()

    async def linger(turn):
        has_begun.set()
        await eventually(lambda: not internals_of(ann._runtime).hosts_of("slow"))
        return {"succeeded": "Done"}[outcome]

    await host_plain(ann.worker, PlainAgent(linger, "slow"))
    await within(ann._runtime.wait_for_agents("slow"))
    await Conversation(ann.worker, "slow", "c1").submit("Hi", turn_id="m1")
    await within(has_begun.wait())
    await ann.worker.stop()
    successor = ann.cluster.runtime(state=ann.cluster.store)
    await host_plain(successor, PlainAgent(None, "slow"))
    await successor.start()
    assert await ann.ended() == TurnEnded("slow", "c1", "m1", outcome)
