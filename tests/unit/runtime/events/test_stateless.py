"""Events for a stateless type run in parallel on its hosts, and in order within each instance."""

import asyncio
import logging
from collections import defaultdict
from functools import partial

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.support.clusters import eventually, node_of
from tests.unit.runtime.wired import delay
from zmqagents import concurrency, placement
from zmqagents.protocol.agents.event_order import EventOrder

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


@pytest.mark.parametrize("types", ["a", "abc"])  # of three types, two always share a frame
@pytest.mark.parametrize("publisher_hosts", [False, True])
async def test_events_are_spread_evenly_and_wait_for_no_other_host(wired, tmp_path, types, publisher_hosts):
    handled, state = defaultdict(list), f"sqlite:///{tmp_path}/state.db"
    hosts = [await host(wired, handled, types, state=state) for _ in range(2)]
    publisher = hosts[0] if publisher_hosts else await wired.host(state=state)
    await publisher.wait_for_agents(types[-1], 2)
    for number in range(8):
        await publisher.publish_message(number, TASKS)
    await asyncio.sleep(0.1)
    assert sorted(handled.values()) == [[0, 2, 4, 6]] * len(types) + [[1, 3, 5, 7]] * len(types)


@pytest.mark.parametrize("publisher_hosts", [False, True])
async def test_durable_events_use_every_host_and_wait_for_no_other(wired, tmp_path, publisher_hosts):
    handled, state = defaultdict(list), f"sqlite:///{tmp_path}/state.db"
    hosts = [await host(wired, handled, state=state) for _ in range(2)]
    publisher = hosts[0] if publisher_hosts else await wired.host(state=state)
    await publisher.wait_for_agents("worker", 2)
    for number in range(40):
        await publisher.publish_message(number, TASKS, durable=True)
    await asyncio.sleep(0.1)
    first, second = handled.values()
    assert (first, second, sorted(first + second)) == (sorted(first), sorted(second), list(range(40)))


async def test_local_first_keeps_a_durable_event_with_its_publisher(wired, tmp_path):
    here, settings = defaultdict(list), {"state": f"sqlite:///{tmp_path}/s.db", "placements": {"worker": "local_first"}}
    await host(wired, defaultdict(list), **settings)
    publisher = await host(wired, here, **settings)
    await publisher.wait_for_agents("worker", 2)
    for number in range(8):
        await publisher.publish_message(number, TASKS, durable=True)
    await eventually(lambda: [*here.values()] == [list(range(8))])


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


@type_subscription("tasks")
@placement("round_robin")
@concurrency(per_process=1)
class SerialWorker(RoutedAgent):
    def __init__(self, finished):
        super().__init__("Takes two seconds, unless its type is 'quick'")
        self.finished = finished

    @event
    async def on_task(self, message: int, ctx: MessageContext) -> None:
        await asyncio.sleep(0 if self.id.type == "quick" else 2)
        self.finished[self.id.type].append(message)


class Backlog:
    """Three hosts whose queues of events outlast ``drain_timeout_s``."""

    def __init__(self, wired):
        self.wired = wired
        self.finished = defaultdict(list)

    async def build(self, types=("slow",), *, count=24, publisher=None, state=None, **settings):
        """Return the publisher and the hosts. With a store, the events are durable."""
        self.expected = {name: list(range(count)) for name in types}
        settings = {"heartbeat_s": 1, "zmtp_heartbeat_s": 0.75, "drain_timeout_s": 10, "state": state, **settings}
        hosts = []
        for _ in range(3):
            hosts.append(runtime := self.wired.make(**settings))
            for name in types:
                await SerialWorker.register(runtime, name, partial(SerialWorker, self.finished))
            await runtime.start()
        sender = await self.wired.host(**settings) if publisher is None else hosts[publisher]
        await sender.wait_for_agents(types[-1], 3)
        for number in range(count):
            await sender.publish_message(number, TASKS, durable=bool(state))
        await asyncio.sleep(0.5)
        return sender, *hosts

    async def assert_each_finishes_once(self):
        await asyncio.sleep(55)
        assert {name: sorted(numbers) for name, numbers in self.finished.items()} == self.expected


@pytest.fixture
def backlog(wired):
    return Backlog(wired)


@pytest.mark.parametrize(
    ("publisher", "durable"), [(None, False), pytest.param(None, True, marks=pytest.mark.slow), (0, False), (1, False)]
)
async def test_a_stop_waits_for_no_queued_event_and_repeats_none(backlog, tmp_path, caplog, publisher, durable):
    state = f"sqlite:///{tmp_path}/state.db" if durable else None
    _, first, *_ = await backlog.build(publisher=publisher, state=state)
    routes = node_of(first).agents.routes
    await asyncio.wait_for(first.stop(), 3)
    assert not routes.forwarded  # the publisher's rotation could pick the same hosts, which would hide the copies
    await backlog.assert_each_finishes_once()
    assert "was lost" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("publisher", [None, 0])
async def test_durable_events_run_once_if_their_publisher_stops(backlog, tmp_path, publisher):
    sender, *_ = await backlog.build(publisher=publisher, state=f"sqlite:///{tmp_path}/state.db")
    await sender.stop()
    await backlog.assert_each_finishes_once()


@pytest.mark.parametrize("after_s", [-1, 0, 1, 1.5, 1.6, 1.7, 3])  # the host's handler ends after 1.5 s
async def test_events_run_once_whenever_their_publisher_stops_beside_a_host(backlog, after_s):
    publisher, first, *_ = await backlog.build()
    delay(publisher, first, 0.1)
    delay(first, publisher, 0.1)

    async def stop(runtime, in_s):
        await asyncio.sleep(in_s)
        await runtime.stop()

    await asyncio.gather(stop(first, -after_s), stop(publisher, after_s))
    await backlog.assert_each_finishes_once()


@pytest.mark.slow
@pytest.mark.parametrize("victim", [0, 2], ids=["publisher", "next host"])
async def test_a_crash_beside_a_stop_loses_no_event(wired, backlog, victim):
    runtimes = await backlog.build()
    stop = asyncio.ensure_future(runtimes[1].stop())
    await asyncio.sleep(3 if victim else 0.1)
    wired.hub.kill(node_of(runtimes[victim]).node_id)
    await stop
    await eventually(lambda: set(backlog.finished["slow"]) == set(range(24)), 60)


@pytest.mark.parametrize("shares_frames", [False, True], ids=["a frame for each", "shared frames"])
async def test_a_stop_repeats_no_event_for_another_subscriber(backlog, monkeypatch, shares_frames):
    if shares_frames:
        monkeypatch.setattr(EventOrder, "_travels_alone", lambda *_: False)
    _, first, *_ = await backlog.build(("quick", "slow"))
    await first.stop()
    await backlog.assert_each_finishes_once()


async def test_events_run_once_if_a_stop_cuts_off_a_handler(backlog):
    _, first, *_ = await backlog.build(drain_timeout_s=1)
    await first.stop()
    await backlog.assert_each_finishes_once()


async def test_hosts_run_their_own_queues_if_all_of_them_stop(backlog):
    _, *hosts = await backlog.build(count=9)
    await asyncio.gather(*(runtime.stop() for runtime in hosts))
    await backlog.assert_each_finishes_once()
