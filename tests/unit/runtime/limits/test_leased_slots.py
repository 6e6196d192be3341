"""``per_cluster`` holds with more hosts than slots, also while hosts come and go."""

import asyncio
import itertools
import random
from collections import Counter
from functools import partial
from unittest import mock

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, node_of
from tests.support.internals import lifecycle_of
from tests.unit.runtime.wired import delay
from zmqagents import BackpressureError, Concurrency
from zmqagents.protocol.wire.records import LEASES_SLOTS
from zmqagents.runtime.cluster import membership
from zmqagents.runtime.limits import lessor
from zmqagents.runtime.operations.requests import NoResponse, Operations

SETTINGS = {"heartbeat_s": 1, "zmtp_heartbeat_s": 0.75, "drain_timeout_s": 30}
NUMBERS = itertools.count()


class Printer(RoutedAgent):
    """Prints for the seconds that its message begins with, before and after it calls the agents that it names."""

    def __init__(self, shop):
        super().__init__("Prints")
        self.shop = shop

    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        takes_s, *callees = message.split()
        await self.print(float(takes_s))
        if callees:
            await asyncio.gather(*(self.send_message(takes_s, AgentId.from_str(callee)) for callee in callees))
            await self.print(float(takes_s))

    async def print(self, takes_s):
        shop = self.shop
        running = shop.running[self.id.type]
        running[self.runtime] += 1
        shop.starts.append((self.runtime, asyncio.get_running_loop().time()))
        shop.most = max(shop.most, sum(count for host, count in running.items() if host not in shop.killed))
        try:
            await asyncio.sleep(takes_s)
        finally:
            running[self.runtime] -= 1


class Shop:
    def __init__(self, cluster):
        self.cluster = cluster
        self.running = {"printer": Counter(), "scanner": Counter()}
        self.starts, self.killed = [], set()
        self.most = 0

    async def host(self, agent_type="printer", **limits):
        host = self.cluster.make(concurrency={agent_type: Concurrency(**{"per_cluster": 1, **limits})}, **SETTINGS)
        await Printer.register(host, agent_type, partial(Printer, self))
        await host.start()
        return host

    async def hosts(self, count, agent_type="printer", **limits):
        hosts = [await self.host(agent_type, **limits) for _ in range(count)]
        await asyncio.sleep(1)
        return hosts

    def kill(self, host):
        self.killed.add(host)
        self.cluster.hub.kill(node_of(host).node_id)


@pytest.fixture
def shop(wired):
    return Shop(wired)


def agent_at(host, agent_type="printer"):
    """Return a new agent whose home is that host."""
    node = node_of(host)
    keys = (f"{agent_type}/{number}" for number in NUMBERS)
    return next(key for key in keys if node.directory.home(key) == node.node_id)


def order(host, message="1", count=1, agent_type="printer"):
    """Start calls to an agent of that host."""
    agent = AgentId.from_str(agent_at(host, agent_type))
    return asyncio.gather(*(host.send_message(message, agent) for _ in range(count)))


def finished(*orders, within_s=120):
    return asyncio.wait_for(asyncio.gather(*orders), within_s)


@pytest.mark.parametrize(("limit", "count"), [(1, 2), (1, 5), (2, 3), (3, 7)])
async def test_limit_is_reached_and_never_exceeded(shop, limit, count):
    hosts = await shop.hosts(count, per_cluster=limit)
    await finished(*(order(host, count=4) for host in hosts), within_s=4 * count / limit + 1)
    assert shop.most == limit


async def test_one_host_can_use_all_slots(shop):
    hosts = await shop.hosts(4, per_cluster=3)
    await finished(order(hosts[2], count=6), within_s=2.1)
    assert shop.most == 3


async def test_hosts_take_turns(shop):
    hosts = await shop.hosts(3)
    await finished(*(order(host, count=4) for host in hosts))
    turns = [host for host, _ in shop.starts]
    assert (set(turns[:3]), turns) == (set(hosts), turns[:3] * 4)


async def test_calls_to_idle_hosts_wait_for_no_timer(shop):
    for host in await shop.hosts(3) * 5:
        await finished(order(host, "0"), within_s=0.02)


async def test_idle_hosts_send_no_requests(shop):
    hosts = await shop.hosts(3)
    await finished(*map(order, hosts))
    await asyncio.sleep(1)
    with mock.patch.object(lessor.Lessee, "_ask") as ask:
        await asyncio.sleep(30)
    assert not ask.called


async def test_joining_host_waits_for_the_running_handler(shop):
    first = await shop.host()
    running = order(first, "20")
    await eventually(lambda: shop.starts)
    [second] = await shop.hosts(1)
    await finished(running, order(second))
    assert shop.most == 1


@pytest.mark.parametrize(("count", "stopped", "busy"), [(2, 0, 0), (2, 1, 1), (3, 0, 2), (3, 0, 1), (3, 2, 2)])
async def test_stop_of_a_host_frees_no_slot_that_is_in_use(shop, count, stopped, busy):
    hosts = await shop.hosts(count)
    running = order(hosts[busy], "20")
    await eventually(lambda: shop.starts)
    waiting = [order(host) for host in hosts if host is not hosts[stopped]]
    await finished(hosts[stopped].stop(), running, *waiting, within_s=20 + count)
    assert shop.most == 1


@pytest.mark.parametrize(("killed", "busy"), [(0, 0), (0, 2), (2, 2), (1, 2)])
async def test_others_go_on_when_a_host_is_killed(shop, killed, busy):
    hosts = await shop.hosts(3)
    running = order(hosts[busy], "20")
    await eventually(lambda: shop.starts)
    waiting = [order(host) for host in hosts if host is not hosts[killed]]
    await asyncio.sleep(1)
    shop.kill(hosts[killed])
    await finished(*waiting, within_s=10 if killed == busy else 25)
    await running
    assert shop.most == 1


async def test_silent_holder_keeps_its_slot(shop):
    oldest, holder = await shop.hosts(2)
    running = order(holder, "30")
    await eventually(lambda: shop.starts)
    waiting = order(oldest)

    async def silent(*_arguments, **_options):  # as if its handler blocked the event loop
        await asyncio.sleep(30)

    with mock.patch.object(lifecycle_of(holder).running.operations, "try_ask", silent):
        await asyncio.sleep(25)
    await finished(running, waiting)
    assert shop.most == 1


async def test_handler_lends_its_slot_to_its_callees_at_other_hosts_one_at_a_time(shop):
    hosts = await shop.hosts(3)
    callees = " ".join(map(agent_at, hosts))
    await finished(*(order(host, f"1 {callees}", count=2) for host in hosts), within_s=31)
    assert shop.most == 1


async def test_handlers_of_two_types_that_wait_for_each_others_slots_borrow_them(shop):
    printers, scanners = await shop.hosts(2), await shop.hosts(2, "scanner")
    printing = order(printers[0], f"1 {agent_at(scanners[1], 'scanner')}")
    scanning = order(scanners[0], f"1 {agent_at(printers[1])}", agent_type="scanner")
    await finished(printing, scanning, within_s=10)
    assert shop.most == 1


async def test_idle_host_accepts_one_call_without_a_queue(shop):
    _, host = await shop.hosts(2, max_queued=0)
    accepted = order(host)
    await eventually(lambda: shop.starts)
    with pytest.raises(BackpressureError):
        await order(host)
    await accepted


@pytest.mark.parametrize("limit", [None, 1, 2])
async def test_rate_holds_with_more_hosts_than_starts(shop, limit):
    hosts = await shop.hosts(3, per_cluster=limit, per_minute=2)
    await finished(*(order(host, count=2) for host in hosts), within_s=200)
    assert min(later - earlier for (_, earlier), (_, later) in itertools.pairwise(shop.starts)) > 30


@pytest.mark.parametrize("limit", [None, 5])
async def test_oldest_host_grants_slots_although_its_own_limit_differs(shop, limit):
    await shop.host(per_cluster=limit)
    await finished(*(order(host, count=2) for host in await shop.hosts(2)), within_s=10)
    assert shop.most == 1


async def test_hosts_of_the_previous_release_are_not_asked_for_grants(shop):
    with mock.patch.object(membership, "FEATURES", membership.FEATURES - {LEASES_SLOTS}):
        old = await shop.host()
    lifecycle_of(old).running.operations.services.pop(lessor.REQUEST_SLOTS.code)
    await finished(*(order(host, count=2) for host in await shop.hosts(2)), within_s=5)
    assert shop.most == 1


async def test_registered_instances_share_the_limit(shop, wired):
    hosts = [await wired.host(concurrency={"printer": {"per_cluster": 1}}, **SETTINGS) for _ in range(3)]
    agents = [AgentId("printer", str(number)) for number in range(3)]
    for host, agent in zip(hosts, agents, strict=True):
        await Printer(shop).register_instance(host, agent)
    await asyncio.sleep(1)
    await finished(*(hosts[0].send_message("1", agent) for agent in agents), within_s=4)
    assert shop.most == 1


@pytest.mark.parametrize("seed", range(6))
async def test_limit_of_one_holds_under_faults(shop, wired, monkeypatch, seed):
    rng = random.Random(seed)
    try_ask = Operations.try_ask

    async def lossy(operations, node_id, spec, *arguments, **options):
        response = await try_ask(operations, node_id, spec, *arguments, **options)
        return NoResponse(TimeoutError()) if spec is lessor.REQUEST_SLOTS and rng.random() < 0.1 else response

    monkeypatch.setattr(Operations, "try_ask", lossy)
    hosts = await shop.hosts(3)
    calls, stops = [], []
    for _ in range(8):
        calls += [(host, order(host, str(rng.choice([0, 0.1, 1])), count=2)) for host in hosts]
        await asyncio.sleep(rng.random() * 3)
        if len(hosts) == 1 or rng.random() < 0.5:
            hosts.append(await shop.host())
            delay(hosts[-1], hosts[0], rng.random() / 20)
        elif rng.random() < 0.5:
            stops.append(asyncio.ensure_future(hosts.pop(rng.randrange(len(hosts))).stop()))
        else:
            shop.kill(hosts.pop(rng.randrange(len(hosts))))
        await asyncio.sleep(0.2)
    await finished(*stops, *map(order, hosts))
    for host, call in calls:
        if host in shop.killed:
            call.cancel()
    await asyncio.wait_for(asyncio.gather(*(call for _, call in calls), return_exceptions=True), 120)
    assert shop.most == 1
