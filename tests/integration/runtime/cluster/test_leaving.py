"""A leaving process hands off its agents with their states, however many and busy; losses are logged."""

from __future__ import annotations

import asyncio
import logging
import signal
from collections.abc import Mapping
from typing import Any

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

from tests.support.actors import start
from tests.support.agents import Counter, agent
from tests.support.clusters import Cluster, eventually, joined_peers, node_of, within
from tests.support.load import Load
from tests.support.messages import Number, Text
from tests.support.processes import Launch, Program
from zmqagents import ZmqAgentRuntime, persistent
from zmqagents.protocol.wire.records import Phase

pytestmark = pytest.mark.integration

KEYS = [f"key-{number}" for number in range(1_000)]
KINDS = {"tally": "tally", "sleeper": "sleeper"}
BUSY = 300
"""More than are packed at a time."""


@persistent(False)
class Passing(Counter):
    """A counter whose state is of no use to anybody later."""


class Unsaved(Counter):
    """A counter whose state is never saved."""

    async def save_state(self) -> Mapping[str, Any]:
        await asyncio.Event().wait()
        raise AssertionError


class Upgraded(Counter):
    """A counter that can't read the states of its former version."""

    async def load_state(self, state: Mapping[str, Any]) -> None:
        self.total = 1_000
        raise KeyError("sum")


async def full_process(cluster: Cluster, launch: Launch) -> tuple[ZmqAgentRuntime, Program]:
    """A caller in this process, and one in which each agent has counted a call."""
    caller, [full] = await asyncio.gather(
        cluster.host(discovery="mdns"),
        start(launch, cluster.name, "w1", count=False, kinds=KINDS, drain_timeout_s=1.0),
    )
    await within(caller.wait_for_agents("tally"))
    await counted(caller, 1)
    return caller, full


async def counted(caller: ZmqAgentRuntime, number: int) -> set[int]:
    """The processes where the agents are, each of which counts its call of that number."""
    load = Load(caller, KEYS)
    await within(asyncio.gather(*(load.call(key, number) for key in KEYS)))
    assert load.failures == []
    assert load.highest == dict.fromkeys(KEYS, number)
    return {pid for (pid,) in load.places.values()}


async def test_busy_agents_do_not_delay_the_migration_of_idle_ones(cluster: Cluster, launch: Launch) -> None:
    caller, full = await full_process(cluster, launch)
    busy = [caller.send_message(Number(60_000), agent("sleeper", str(number))) for number in range(BUSY)]
    calls = asyncio.gather(*busy, return_exceptions=True)
    await full.all_reports("handling", BUSY)
    [heir] = await start(launch, cluster.name, "w2", count=False, kinds=KINDS)
    await within(caller.wait_for_agents("tally", 2))
    await full.stop()
    await within(calls)
    assert await counted(caller, 2) == {heir.pid}


async def test_states_lost_with_their_process_are_counted_in_its_log(cluster: Cluster, launch: Launch) -> None:
    _, full = await full_process(cluster, launch)
    await full.stop()
    assert "the states of 1,000 agents end with this process, because no other process hosts their types" in full.stderr


async def test_states_that_no_store_would_persist_are_dropped_silently(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    for kind, is_told in ((Counter, True), (Passing, False)):
        caplog.clear()
        host = await cluster.host(kind)
        await within(host.send_message(Number(1), agent(kind.__name__.lower())))
        await within(host.stop())
        assert ("the states of 1 agent end with this process" in caplog.text) is is_told


async def test_calls_held_during_a_failed_save_state_are_answered_by_the_next_home(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    host, caller = await cluster.pair(Unsaved, drain_timeout_s=0.3)
    await within(caller.send_message(Number(1), agent("unsaved")))
    await cluster.host(Unsaved, drain_timeout_s=0.3)
    await within(asyncio.gather(*(one.wait_for_agents("unsaved", 2) for one in (host, caller))))
    stop = asyncio.ensure_future(host.stop())
    await eventually(lambda: node_of(host).agents.migrations.under_way)
    assert await within(caller.send_message(Number(5), agent("unsaved"))) == Number(5)
    await within(stop)
    assert "1 calls of save_state() were still running after drain_timeout_s=0.3" in caplog.text


async def test_agent_whose_state_cannot_be_loaded_starts_fresh_and_is_logged_once(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    host, caller = await cluster.pair(Upgraded)
    await within(caller.send_message(Number(1), agent("upgraded")))
    await cluster.host(Upgraded)
    await within(asyncio.gather(*(one.wait_for_agents("upgraded", 2) for one in (host, caller))))
    await within(host.stop())
    assert [await within(caller.send_message(Number(5), agent("upgraded"))) for _ in range(2)] == [
        Number(5),
        Number(10),
    ]
    assert caplog.text.count("the state of upgraded/default is lost") == 1


async def test_calls_waiting_for_a_hung_factory_are_answered_by_the_next_home(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    begun = asyncio.Event()

    async def make() -> Counter:
        begun.set()
        await asyncio.Event().wait()
        raise AssertionError

    host, caller = await cluster.pair(drain_timeout_s=0.1)
    await host.register_factory("counter", make, expected_class=Counter)
    calls = asyncio.gather(*(caller.send_message(Number(1), agent("counter")) for _ in range(2)))
    await within(begun.wait())
    await cluster.host(Counter)
    await within(asyncio.gather(*(one.wait_for_agents("counter", 2) for one in (host, caller))))
    await within(host.stop())
    assert {answer.value for answer in await within(calls)} == {1, 2}  # in either order: they are sent again at once
    assert "1 agent factories were still running after drain_timeout_s=0.1" in caplog.text


async def test_forwarded_event_runs_once_though_its_handler_outlasts_the_forwarding_node(cluster: Cluster) -> None:
    begun: list[str] = []
    let_go = {"call": asyncio.Event(), "event": asyncio.Event(), "next": asyncio.Event()}

    class Slow(RoutedAgent):
        """Takes until the test lets it go."""

        def __init__(self) -> None:
            super().__init__("slow")

        @message_handler
        async def on_text(self, message: Text, ctx: MessageContext) -> None:
            begun.append(message.content)
            await let_go[message.content].wait()

    first = await cluster.host(Slow, drain_timeout_s=3.0)  # in which it has sent the event on, also on a busy machine
    await first.add_subscription(TypeSubscription("news", "slow"))
    publisher = await cluster.host()
    await within(publisher.wait_for_agents("slow"))
    call = asyncio.ensure_future(publisher.send_message(Text("call"), agent("slow", "a")))
    await eventually(lambda: begun)
    await cluster.host(Slow)
    await within(publisher.wait_for_agents("slow", 2))

    leaving = asyncio.ensure_future(first.close())
    await eventually(lambda: node_of(first).record.phase is Phase.LEAVING)
    await within(publisher.publish_message(Text("event"), TopicId("news", "a")))
    await eventually(lambda: node_of(first).agents.activations.held)  # it has come, and waits for the move
    let_go["call"].set()
    await eventually(lambda: "event" in begun)
    assert not leaving.done()
    await within(asyncio.gather(call, leaving))
    await eventually(lambda: joined_peers(publisher) == 1)
    await within(publisher.publish_message(Text("next"), TopicId("news", "a")))  # behind what is sent again
    await eventually(lambda: "next" in begun)

    assert begun == ["call", "event", "next"]
    let_go["event"].set()
    let_go["next"].set()
    await eventually(lambda: not node_of(publisher).unfinished_events)


async def test_handlers_of_hosts_that_leave_together_share_an_agent(cluster: Cluster) -> None:
    waiting: list[Text] = []
    go_on = asyncio.Event()

    class Clerk(RoutedAgent):
        """Adds one to a counter once the test lets it go."""

        def __init__(self) -> None:
            super().__init__("a clerk")

        @message_handler
        async def on_text(self, message: Text, ctx: MessageContext) -> Number:
            waiting.append(message)
            await go_on.wait()
            answer = await self.send_message(Number(1), agent("counter", message.content))
            assert isinstance(answer, Number)
            return answer

    hosts = [await cluster.host(Clerk, Counter) for _ in range(2)]
    caller = await cluster.host()
    await within(asyncio.gather(*(one.wait_for_agents("counter", 2) for one in (*hosts, caller))))
    clerks = [
        next(key for key in KEYS if node_of(caller).directory.home(f"clerk/{key}") == node_of(one).node_id)
        for one in hosts
    ]
    calls = asyncio.gather(
        *(caller.send_message(Text(key), agent("clerk", clerk)) for clerk in clerks for key in "abcd")
    )
    await eventually(lambda: len(waiting) == 8)
    stops = asyncio.gather(*(host.stop() for host in hosts))
    await eventually(lambda: all(len(node_of(host).directory.leaving) == 2 for host in hosts))
    go_on.set()
    assert sorted(answer.value for answer in await within(calls)) == [1] * 4 + [2] * 4
    await within(stops)


async def test_event_of_a_leaving_process_goes_to_the_next_home_if_its_subscriber_is_killed(
    cluster: Cluster, launch: Launch
) -> None:
    subscriber = await launch("member", cluster=cluster.name, agents=["listener"])
    await subscriber.report("started")
    publisher = await cluster.host(discovery="mdns")
    await within(publisher.wait_for_agents("listener"))
    topic = TopicId("default", "default")
    await within(publisher.publish_message(Text("first"), topic))
    await subscriber.report("event")
    heir = await launch("member", cluster=cluster.name, agents=["listener"])
    await heir.report("started")
    await within(publisher.wait_for_agents("listener", 2))

    subscriber.signal(signal.SIGSTOP)
    await within(publisher.publish_message(Text("last"), topic))
    leaving = asyncio.ensure_future(publisher.stop())
    await eventually(lambda: node_of(publisher).record.phase is Phase.LEAVING)
    subscriber.kill()
    await within(leaving)
    assert (await heir.report("event"))["text"] == "last"
