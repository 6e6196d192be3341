"""In a real Prometheus, each rule of examples/deploy fires during its incident, and clears after its remedy."""

from __future__ import annotations

import asyncio
import json
import re
import socket
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import make_dataclass
from itertools import count

import httpx
import pytest
from autogen_core import AgentId, TopicId

from tests.deploy.clerks import Order, Refund
from tests.deploy.files import DEPLOY
from tests.deploy.prometheus import RULES, Prometheus
from tests.support.clusters import eventually, new_cluster, within
from tests.support.commands import command
from tests.support.databases import RedisServer, running
from tests.support.effort import soak
from tests.support.internals import lifecycle_of
from tests.support.ports import free_port
from tests.support.processes import programs
from tests.support.timeouts import DEADLINE_S, NEVER_S
from zmqagents import BackpressureError

pytestmark = [pytest.mark.integration, pytest.mark.slow]

CLERK, TELLER, ORDERS = AgentId("clerk", "a"), AgentId("teller", "a"), TopicId("orders", "a")


class Shop:
    """Redis, worker processes and a caller, all of whose metrics Prometheus scrapes."""

    def __init__(self, prometheus, redis, cluster, launch, gate):
        self.prometheus, self.redis, self.cluster, self._launch, self.gate = prometheus, redis, cluster, launch, gate
        self.workers = {}
        """The URL of each one's metrics."""
        self.caller = None

    async def add_caller(self, **settings):
        caller = await self.cluster.host(metrics="127.0.0.1:0", **settings)
        self.prometheus.watch(lifecycle_of(caller)._page.url)
        return caller

    async def add_worker(self, **settings):
        joining = {"cluster": self.cluster.name, "discovery": "none", "seeds": self.cluster.endpoints()}
        worker = await self._launch("monitored", **joining | {"state": self.redis.url} | settings)
        self.workers[worker] = (await worker.report("started"))["metrics"]
        self.prometheus.watch(self.workers[worker])
        return worker

    async def stop(self, worker):
        await worker.stop()
        self.prometheus.forget(self.workers.pop(worker))

    @asynccontextmanager
    async def serving(self):
        """Gives a client of ``zmqagents serve``."""
        joining = "--cluster", self.cluster.name, "--discovery", "none", "--seed", self.cluster.endpoints()[0]
        metrics = f"127.0.0.1:{free_port()}"
        options = "--agent=clerk", "--bind=127.0.0.1:0", f"--metrics={metrics}", f"--state={self.redis.url}"
        async with command("serve", "--no-login", *joining, *options) as server:
            url = (await within(server.stdout.readline())).decode().strip()
            self.prometheus.watch(f"http://{metrics}/metrics")
            async with httpx.AsyncClient(base_url=url, timeout=DEADLINE_S, trust_env=False) as client:
                yield client

    @asynccontextmanager
    async def held(self, agent, times=1, **how):
        """Calls whose handlers end only with the block."""
        order = Order(gate=str(self.gate), **how)
        calls = asyncio.gather(*(self.caller.send_message(order, agent) for _ in range(times)))
        try:
            yield
        finally:
            self.gate.touch()
            await within(calls)

    async def publish_undecodable(self, times):
        other_order = make_dataclass("Order", [("fails", list)])
        publisher = await self.cluster.host()  # the caller knows the real class by that name
        await within(publisher.wait_for_agents("clerk"))
        for _ in range(times):
            await within(publisher.publish_message(other_order(["tea"]), ORDERS))


@pytest.fixture
async def open_shop(tmp_path):
    async with AsyncExitStack() as stack:

        async def open_shop(**timing):
            prometheus = stack.enter_context(running(Prometheus(**timing)))
            redis = stack.enter_context(running(RedisServer()))
            launch = await stack.enter_async_context(programs())
            shop = Shop(prometheus, redis, await stack.enter_async_context(new_cluster()), launch, tmp_path / "gate")
            shop.caller = await shop.add_caller()
            await shop.add_worker()
            await within(shop.caller.wait_for_agents("clerk"))
            return shop

        yield open_shop


@asynccontextmanager
async def repeating(action, *expected):
    """Repeats the action during the block. It may raise only the ``expected`` exceptions."""
    has_ended = False

    async def repeat():
        while not has_ended:
            with suppress(*expected):
                await action()
            await asyncio.sleep(0.2)

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        has_ended = True
        await within(task)


# -- incidents: each begins with its block, and is remedied at the end -----------------------------------------------


def failing_calls(shop):
    return repeating(lambda: shop.caller.send_message(Order(fails=True), CLERK), ValueError)


def failing_events(shop):
    return repeating(lambda: shop.caller.publish_message(Order(fails=True), ORDERS))


@asynccontextmanager
async def no_worker(shop):
    [worker] = shop.workers
    await worker.end()
    yield
    await shop.add_worker()


@asynccontextmanager
async def calls_without_a_worker(shop):
    caller = await shop.add_caller(discovery_timeout_s=0.2)
    async with no_worker(shop), repeating(lambda: caller.send_message(Order(), CLERK), LookupError):
        yield


@asynccontextmanager
async def calls_that_wait_for_a_worker(shop):
    caller = await shop.add_caller(discovery_timeout_s=NEVER_S)
    async with no_worker(shop):
        await eventually(lambda: all(not peer.agent_types for peer in caller.peers()))
        calls = asyncio.gather(*(caller.send_message(Order(), CLERK) for _ in range(1_001)))
        yield
    await within(calls)


@asynccontextmanager
async def full_queue(shop):
    async with shop.held(TELLER, 3), repeating(lambda: shop.caller.send_message(Order(), TELLER), BackpressureError):
        yield


@asynccontextmanager
async def stuck_job(shop):
    async with shop.held(TELLER):
        await shop.prometheus.until(lambda: shop.prometheus.values("zmqagents_handlers_running > 0"))
        job = await shop.caller.submit(Order(), TELLER)
        yield
    await within(job.result())


@asynccontextmanager
async def wrong_addresses(shop):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"tcp://127.0.0.1:{closed.getsockname()[1]}"
        workers = [await shop.add_worker(advertise=[address]) for _ in range(2)]
        yield
        for worker in workers:
            await shop.stop(worker)


@asynccontextmanager
async def lost_store(shop):
    async with shop.redis.down():
        yield
        assert await shop.prometheus.values("zmqagents_jobs_depth") == {}  # an autoscaler would take 0 for no work


@asynccontextmanager
async def worker_without_seeds(shop):
    worker = await shop.add_worker(seeds=[])
    yield
    await shop.stop(worker)


@asynccontextmanager
async def burst_of_dead_letters(shop):
    known = f"zmqagents_messages_given_up_total offset {shop.prometheus.window_s + 2}s"

    async def is_no_process_new():
        return len(await shop.prometheus.values(known)) == 2

    await shop.prometheus.until(is_no_process_new)
    await shop.publish_undecodable(10)
    yield


@asynccontextmanager
async def rollback(shop):
    [old] = shop.workers
    new = await shop.add_worker(is_new=True)
    await within(shop.caller.wait_for_agents("clerk", 2))
    job = await shop.caller.submit(Refund(str(shop.gate)), CLERK)
    await new.end()
    yield
    shop.gate.touch()
    await shop.add_worker(is_new=True)
    await shop.stop(old)
    await within(job.result())


INCIDENTS = {
    "AgentsFailCalls": failing_calls,
    "AgentsFailEvents": failing_events,
    "CallsReachNobody": calls_without_a_worker,
    "ClusterSplit": worker_without_seeds,
    "DeadLetters": burst_of_dead_letters,
    "EventLoopBlocked": lambda shop: shop.held(CLERK, blocks_s=0.05, yields=False),
    "EventLoopLate": lambda shop: shop.held(CLERK, blocks_s=0.3),
    "JobBacklog": stuck_job,
    "JobsBlocked": rollback,
    "MessagesWait": calls_that_wait_for_a_worker,
    "ProcessesUnreachable": wrong_addresses,
    "QueueFull": full_queue,
    "QueueWaitHigh": lambda shop: shop.held(TELLER, 2),
    "StoreUnreachable": lost_store,
    "TypeHasNoHost": no_worker,
}
IN_CI = ["StoreUnreachable", "DeadLetters"]


def test_each_rule_has_an_incident_and_names_a_remedy():
    assert INCIDENTS.keys() == RULES.keys()
    assert all(rule["annotations"]["description"] for rule in RULES.values())


@pytest.mark.parametrize("alert", [*IN_CI, *soak(*(alert for alert in INCIDENTS if alert not in IN_CI))])
async def test_alert_fires_during_its_incident_and_then_clears(open_shop, alert):
    shop = await open_shop(scrape_s=4 if alert.startswith("EventLoop") else 1)  # their pages take up to 3 s
    prometheus = shop.prometheus

    async def fires():
        return alert in await prometheus.firing()

    async def has_cleared():
        return not await prometheus.firing()

    await prometheus.scraped()
    assert alert not in await prometheus.have_fired()
    async with INCIDENTS[alert](shop):
        await prometheus.until(fires)
        summary = (await prometheus.firing())[alert]
        assert not re.search(r"^ | $|  |error expanding", summary)  # as it would with a label that is missing
    await prometheus.until(has_cleared)


async def test_healthy_cluster_and_rolling_restart_fire_nothing(open_shop):
    shop, keys = await open_shop(for_s=5), count()
    await shop.add_worker()

    async def work():
        key = str(next(keys))
        (await client.post(f"/agents/clerk/{key}/calls/Order", json={})).raise_for_status()
        await (await shop.caller.submit(Order(), AgentId("teller", key))).result()
        for topic in ("orders", "rumours"):  # an event without a subscriber is no incident
            await shop.caller.publish_message(Order(), TopicId(topic, key))

    async with shop.serving() as client, repeating(work):
        for old in list(shop.workers):
            await shop.add_worker()
            await shop.prometheus.scraped()
            await shop.stop(old)
        await shop.prometheus.scraped(times=7)  # longer than a rule is pending
        # Once the server has stopped, the next scrape marks its series as stale.
        calls = await shop.prometheus.values("rpc_client_call_duration_seconds_count", "rpc_method")
    assert await shop.prometheus.have_fired() == set()
    assert list(calls) == ["clerk/Order"]


async def test_every_panel_has_data_and_dead_letters_before_the_first_scrape_count(open_shop):
    shop = await open_shop(for_s=None)
    prometheus, [page] = shop.prometheus, shop.workers.values()
    prometheus.forget(page)
    await shop.publish_undecodable(10)
    prometheus.watch(page)
    panels = {
        panel["title"]: [
            target["expr"].replace("$instance", ".*").replace("$__rate_interval", "1m") for target in panel["targets"]
        ]
        for panel in json.loads((DEPLOY / "grafana.json").read_text())["panels"]
    }
    empty = {query for queries in panels.values() for query in queries}

    async def has_data():
        for query in list(empty):
            if await prometheus.values(query):
                empty.remove(query)
        return not empty and "DeadLetters" in await prometheus.firing()

    waiting = await shop.add_caller(discovery_timeout_s=NEVER_S)
    call = asyncio.create_task(waiting.send_message(Order(), AgentId("nobody", "a")))
    async with failing_calls(shop), failing_events(shop), shop.held(TELLER, 2):
        await prometheus.scraped(times=2)
        await prometheus.until(has_data)
    call.cancel()
    await asyncio.wait([call])
    for query in panels["Dead letters since each process started"]:
        assert list((await prometheus.values(query)).values()) == [10]
