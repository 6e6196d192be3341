"""Events for a keyless type run in parallel on its hosts, and in order within each instance."""

import asyncio
import logging
from collections import defaultdict
from functools import partial

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.support.clusters import eventually, node_of
from zmqagents import placement

TASKS = TopicId("tasks", "default")


@type_subscription("tasks")
@placement("round_robin")
class Worker(RoutedAgent):
    def __init__(self, handled):
        super().__init__("Takes ten seconds")
        self.handled = handled

    @event
    async def on_task(self, message: int, ctx: MessageContext) -> None:
        self.handled[self].append(message)
        await asyncio.sleep(10)


async def host(wired, handled, types=("worker",), **settings):
    runtime = wired.make(**settings)
    for name in types:
        await Worker.register(runtime, name, partial(Worker, handled))
    await runtime.start()
    return runtime


@pytest.mark.parametrize("durable", [False, True])
@pytest.mark.parametrize("types", ["a", "abc"])  # of three types, two always share a frame
@pytest.mark.parametrize("publisher_hosts", [False, True])
async def test_events_are_spread_evenly_and_wait_for_no_other_host(wired, tmp_path, durable, types, publisher_hosts):
    handled, state = defaultdict(list), f"sqlite:///{tmp_path}/state.db"
    hosts = [await host(wired, handled, types, state=state) for _ in range(2)]
    publisher = hosts[0] if publisher_hosts else await wired.host(state=state)
    await publisher.wait_for_agents(types[-1], 2)
    for number in range(8):
        await publisher.publish_message(number, TASKS, durable=durable)
    await asyncio.sleep(0.1)
    assert sorted(handled.values()) == [[0, 2, 4, 6]] * len(types) + [[1, 3, 5, 7]] * len(types)


async def test_only_the_events_of_a_lost_host_are_sent_again(wired):
    lost, kept = defaultdict(list), defaultdict(list)
    first, _ = await host(wired, lost), await host(wired, kept)
    publisher = await wired.host()
    await publisher.wait_for_agents("worker", 2)
    for number in range(8):
        await publisher.publish_message(number, TASKS)
    await eventually(lambda: lost and kept)
    wired.hub.kill(node_of(first).node_id)
    await eventually(lambda: not node_of(publisher).unfinished_events, 60)
    assert [sorted(numbers) for numbers in kept.values()] == [list(range(8))]
    assert not node_of(publisher).agents.routes.flows


async def test_the_publisher_says_once_how_to_get_one_order(wired, caplog):
    caplog.set_level(logging.INFO, "zmqagents")
    publisher = await host(wired, defaultdict(list))
    await publisher.publish_message(0, TASKS)
    assert "by_key" not in caplog.text
    await host(wired, defaultdict(list))
    await publisher.wait_for_agents("worker", 2)
    await publisher.publish_message(1, TASKS)
    await publisher.publish_message(2, TASKS)
    assert caplog.text.count("place the type by 'by_key'") == 1


async def test_events_return_to_their_host_after_a_link_reset_and_run_once(wired):
    handled = defaultdict(list)
    first, _ = await host(wired, handled), await host(wired, handled)
    publisher = await wired.host()
    await publisher.wait_for_agents("worker", 2)
    for number in range(8):
        await publisher.publish_message(number, TASKS)
    await asyncio.sleep(0.1)
    state = node_of(publisher).agents.state
    state.reset_link(state.peers[node_of(first).node_id])
    await eventually(lambda: not node_of(publisher).unfinished_events, 60)
    assert sorted(handled.values()) == [[0, 2, 4, 6], [1, 3, 5, 7]]
