"""Events between Python and C#: once for each agent, in order, also over lost links and processes."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.dotnet.programs import MARKS, RUNTIMES, StartActor
from tests.support.clusters import Cluster, activated, endpoint_of, eventually, node_of, within
from tests.support.effort import soak
from tests.support.lines import new_line
from tests.support.messages import Number
from tests.support.timeouts import DEADLINE_S
from zmqagents import UnsupportedError

pytestmark = [*MARKS, pytest.mark.parametrize("runtime", [RUNTIMES[0], *soak(*RUNTIMES[1:])])]

COUNT = 300


@type_subscription("news")
class Reader(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("reads")
        self.got: list[int] = []

    @event
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        self.got.append(message.value)


async def test_events_of_each_reach_the_agents_of_both_in_order(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Reader)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    await actor.ask("publish", source="a", first=0, end=COUNT)
    reports = await actor.all_reports("event", COUNT)
    assert [report["value"]["number"] for report in reports] == list(range(COUNT))
    assert {report["value"]["agent"] for report in reports} == {"sharp/a"}
    reader = await activated(python, "reader/a")
    await eventually(lambda: len(reader.got) == COUNT)
    assert reader.got == list(range(COUNT))

    for number in range(COUNT):
        await within(python.publish_message(Number(number), TopicId("news", "b")))
    reports = await actor.all_reports("event", COUNT)
    assert [report["value"]["number"] for report in reports] == list(range(COUNT))


async def test_events_survive_cuts_of_the_connection(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(Reader)
    async with new_line() as line:
        line.target = int(endpoint_of(python).rpartition(":")[2])
        seed = f"tcp://127.0.0.1:{line.port}"
        actor = await start_actor(cluster=cluster.name, seeds=seed, type="sharp")
        publishing = asyncio.create_task(actor.ask("publish", source="a", first=0, end=10 * COUNT))
        for _ in range(5):
            await asyncio.sleep(0.1)  # the cuts come while events are on their way
            line.cut()
        await publishing
        reader = await activated(python, "reader/a")
        await eventually(lambda: len(reader.got) == 10 * COUNT)
    assert reader.got == list(range(10 * COUNT))


async def test_events_go_to_the_next_host_when_theirs_is_killed(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    seeds = endpoint_of(python)
    first = await start_actor(cluster=cluster.name, seeds=seeds, type="sharp")
    second = await start_actor(cluster=cluster.name, seeds=f"{seeds},{first.endpoint}", type="sharp")
    await within(python.publish_message(Number(0), TopicId("news", "a")))
    await first.report("event")

    first.kill()
    for number in range(1, 10):
        await within(python.publish_message(Number(number), TopicId("news", "a")))
    got = [(await second.report("event"))["value"]["number"]]
    while got[-1] != 9:
        got.append((await second.report("event"))["value"]["number"])
    assert got in (list(range(1, 10)), list(range(10))), "the first may be sent again"


async def test_listings_show_its_subscriptions_and_refuse_its_agents(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    await within(python.wait_for_agents("sharp", 1))
    [peer] = python.peers()
    rows = [(row.kind, row.topic_type, row.agent_type, row.node_id) for row in await python.subscriptions()]
    assert ("type", "news", "sharp", peer.node_id) in rows
    with pytest.raises(UnsupportedError, match="can't list the active agents: sharp is hosted in C#"):
        await python.active_agents("sharp")


async def test_durable_events_wait_for_a_subscriber_that_is_down(cluster: Cluster, start_actor: StartActor, tmp_path):
    python = await cluster.host(state=f"sqlite:{tmp_path}/box.db", discovery_timeout_s=0.1)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
    actor.kill()
    await eventually(lambda: not node_of(python).directory.agent_types("news"))
    for number in range(3):
        await within(python.publish_message(Number(number), TopicId("news", "b"), durable=True))

    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    assert [report["value"]["number"] for report in await actor.all_reports("event", 3)] == [0, 1, 2]
