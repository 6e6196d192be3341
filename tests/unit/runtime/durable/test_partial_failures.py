"""Hosts that share a store but don't see each other, and hosts that see each other but lose the store."""

from __future__ import annotations

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.support.clusters import eventually, instance_of, joined_peers, node_of, within
from tests.support.internals import lifecycle_of, limit_scheduler, registry_of
from tests.support.timeouts import NEVER_S
from tests.twins.clock import block_loop, wall_s
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.workers import SERIAL, WORKER, Serial, Work, Worker, done_by, gates, started
from zmqagents import StateError, concurrency, persistent
from zmqagents.errors import StoreError
from zmqagents.runtime.dispatch import failures, inbox
from zmqagents.runtime.durable import withdrawal
from zmqagents.runtime.durable.hosts import heartbeats
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY
from zmqagents.runtime.durable.withdrawal import FAILED_TICKS, RECOVERY_TICKS, StoreHealth
from zmqagents.runtime.telemetry.metrics import metrics_of

AGENTS = [AgentId("serial", str(number)) for number in range(24)]


@pytest.fixture(autouse=True)
def _short_times(monkeypatch):
    for name, value in {"BEAT_S": 0.05, "LEASE_S": NEVER_S, "SCAN_S": 0, "POLL_S": 0.02, "REPORT_AFTER_S": 0}.items():
        monkeypatch.setattr(heartbeats, name, value)
    monkeypatch.setattr(heartbeats, "SCAN_PER_MEMBER_S", 0)
    monkeypatch.setattr(withdrawal, "TICK_S", 0.02)
    limit_scheduler(monkeypatch, sweep_s=0.05)


def stats_of(runtime):
    return lifecycle_of(runtime).stats.take_elsewhere()


async def results(jobs):
    return await asyncio.gather(*(job.result() for job in jobs))


def lease_ends_ms(data):
    """When each heartbeat expires. The store's claim is kept among them, and never does."""
    return [record.due_ms for key, record in data.heartbeats.items() if key != CLAIM_KEY]


async def beats(data, count=5):
    """Lets the hosts take that many more turns at the store."""
    for _ in range(count):
        before = dict(data.heartbeats)
        await eventually(lambda: data.heartbeats != before)  # noqa: B023


# -- a split ---------------------------------------------------------------------------------------------------------


@pytest.fixture
async def sides(start_host):
    pair = [await start_host(seeds=[]), await start_host(seeds=[])]
    await eventually(lambda: all(stats_of(side).split_from for side in pair))
    return pair


async def test_split_is_reported_until_other_side_leaves(start_host, data, caplog):
    one, other = await start_host(seeds=[]), await start_host(seeds=[])
    await eventually(lambda: stats_of(one).split_from)
    assert stats_of(one).split_from[0].startswith("node-2 (")
    assert "the cluster is split: node-2" in caplog.text
    await other.stop()
    await eventually(lambda: not stats_of(one).split_from)
    assert sum(due_ms > wall_s() * 1_000 for due_ms in lease_ends_ms(data)) == 1


async def test_members_are_not_reported_as_split(start_host, data):
    hosts = [await start_host(), await start_host()]
    await beats(data)
    assert [stats_of(host).split_from for host in hosts] == [[], []]


@pytest.mark.parametrize("agent", [SERIAL, WORKER])
async def test_jobs_of_both_sides_run_once_in_split(sides, data, agent):
    jobs = [await side.submit(Work(name, gate="g"), agent) for name, side in zip("abcd", sides * 2, strict=True)]
    await eventually(lambda: started)
    await beats(data, 10)
    gates["g"].set()
    assert await results(jobs) == ["A", "B", "C", "D"]
    assert sorted(started) == sorted(await done_by(sides[0], agent)) == ["a", "b", "c", "d"]


async def test_call_waits_for_job_on_other_side(sides, data, monkeypatch):
    job = await sides[0].submit(Work("job", gate="g"), SERIAL)
    await eventually(lambda: started)
    [idle] = [side for side in sides if not stats_of(side).agents]
    with monkeypatch.context() as patch:
        patch.setattr(heartbeats, "CALL_WAIT_S", 0)
        with pytest.raises(StateError, match="uses the same store but can't be reached"):
            await idle.send_message(Work("refused"), SERIAL)
    call = asyncio.ensure_future(idle.send_message(Work("call"), SERIAL))
    await beats(data)
    gates["g"].set()
    assert (await job.result(), await call, started) == ("JOB", "CALL", ["job", "call"])


@pytest.mark.parametrize("end", ["kill", "freeze"])
async def test_job_fails_over_when_runner_beyond_split_ends(wired, start_host, data, end, monkeypatch):
    if end == "freeze":
        monkeypatch.setattr(heartbeats, "LEASE_S", 0.5)
    runner = await start_host()
    await runner.submit(Work("a", gate="g"), SERIAL, job_id="a")
    await eventually(lambda: started)
    other = await start_host(seeds=[])
    await eventually(lambda: stats_of(other).split_from)
    if end == "kill":
        wired.kill(runner)
    else:
        wired.stop_heartbeats(runner)
    await eventually(lambda: len(started) == 2)
    gates["g"].set()
    assert await other.job(SERIAL, "a").result() == "A"


async def test_refusal_by_firewall_is_trusted_only_until_next_heartbeat(wired, start_host, monkeypatch):
    monkeypatch.setattr(wired.hub, "listener", lambda _: None)
    sides = [await start_host(seeds=[]), await start_host(seeds=[])]
    await eventually(lambda: all(stats_of(side).split_from for side in sides))
    assert await (await sides[0].submit(Work("a"), SERIAL)).result() == "A"


class Listener(Worker):
    @event
    async def on_note(self, message: str, ctx: MessageContext) -> None:
        started.append(message)
        await gates["g"].wait()
        self.done.append(message)


async def test_stored_events_of_both_sides_finish_in_split(wired, start_host, data):
    sides = [await start_host(Listener, seeds=[]) for _ in range(2)]
    await eventually(lambda: all(stats_of(side).split_from for side in sides))
    for name, side in zip("ab", sides, strict=True):
        await side.add_subscription(TypeSubscription("notes", "listener"))
        await side.publish_message(name, TopicId("notes", "1"), durable=True)
        await beats(data, 10)
    assert started == ["a", "b"]
    gates["g"].set()
    await eventually(lambda: not any(key.startswith("message/") for key in data.records))
    assert sorted(json.loads(data.rows["listener/1"].value)["done"]) == ["a", "b"]


async def test_outage_of_whole_store_does_not_expire_heartbeats(start_host, data, monkeypatch):
    monkeypatch.setattr(heartbeats, "LEASE_S", 0.2)
    one, other = await start_host(seeds=[]), await start_host(seeds=[])
    await eventually(lambda: stats_of(one).split_from)
    data.is_away = True
    lifecycle_of(other).running.durable.liveness._store = None  # it is slow to reconnect
    await eventually(lambda: max(lease_ends_ms(data)) < wall_s() * 1_000)
    monkeypatch.setattr(heartbeats, "LEASE_S", NEVER_S)
    data.is_away = False
    await beats(data)
    assert stats_of(one).split_from


async def test_blocked_event_loop_extends_lease_in_split(start_host, data, monkeypatch):
    monkeypatch.setattr(heartbeats, "LEASE_S", 0.2)
    await start_host(seeds=[])
    side = await start_host(seeds=[])
    await eventually(lambda: stats_of(side).split_from)
    block_loop(0.3)
    await eventually(lambda: max(lease_ends_ms(data)) > wall_s() * 1_000 + 400)


# -- a lost store ----------------------------------------------------------------------------------------------------


class Connection(MemoryRecordStore):
    """One host's access to the store."""

    fault = None

    @asynccontextmanager
    async def _call(self):
        while self.fault == "hangs":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        if self.fault == "refuses":
            raise StoreError("it refuses", committed=False)
        async with super()._call():
            yield


class Counter(RoutedAgent):
    """Is not persisted."""

    def __init__(self):
        super().__init__("Counts in memory")
        self.count = 0

    @rpc
    async def on_work(self, message: Work, ctx: MessageContext) -> int:
        self.count += 1
        return self.count


@pytest.fixture
def start_pair(wired, data):
    async def start(classes=(Serial, Worker, Counter), **second):
        stores = [Connection(data), Connection(data)]
        hosts = [await wired.host(*classes, state=stores[0])]
        hosts.append(await wired.host(*classes, state=stores[1], **second))
        await eventually(lambda: all(joined_peers(host) == 1 for host in hosts))
        connections.extend(stores)
        return hosts, stores

    connections = []
    yield start
    for connection in connections:
        connection.fault = None


def withdrawn(observer):
    return observer.peers()[0].withdrawn


@pytest.mark.parametrize("weight", [100, 0])
async def test_idle_host_without_store_withdraws_and_returns(start_pair, weight):
    (cut_off, healthy), (store, _) = await start_pair(weight=weight)
    await asyncio.gather(*(healthy.send_message(Work("a"), agent) for agent in AGENTS))
    store.fault = "refuses"
    await eventually(lambda: not stats_of(cut_off).agents and node_of(healthy).record.types["serial"].weight)
    assert (withdrawn(healthy), stats_of(cut_off).store_reachable) == (("counter", "serial", "worker"), False)
    await results([await cut_off.submit(Work("b"), agent) for agent in AGENTS])
    assert [await done_by(cut_off, agent) for agent in AGENTS] == [["a", "b"]] * len(AGENTS)
    store.fault = None
    await eventually(lambda: not withdrawn(healthy))
    assert {hosted.weight for hosted in healthy.peers()[0].hosted} == {100}
    metrics = [{one.name: one.values for one in metrics_of(stats_of(host))} for host in (cut_off, healthy)]
    assert [values["zmqagents.store.withdrawals"] for values in metrics] == [{(): 1}, {(): 0}]


@pytest.mark.parametrize("fault", ["refuses", "hangs"])
async def test_running_jobs_of_withdrawn_host_are_retried_at_no_cost(start_pair, fault):
    (cut_off, healthy), (store, _) = await start_pair()
    jobs = [
        await healthy.submit(Work(agent.key, gate="g"), agent) for agent in (AgentId("worker", a.key) for a in AGENTS)
    ]
    await eventually(lambda: len(started) == len(jobs))
    stranded = stats_of(cut_off).agents["worker"]
    store.fault, registry_of(cut_off).store._timeout_s = fault, 0.3
    await eventually(lambda: len(started) == len(jobs) + stranded)
    gates["g"].set()
    await results(jobs)
    store.fault = None
    assert {(await job.status()).attempts for job in jobs} == {1}


async def test_waiting_events_follow_their_agent_from_withdrawn_host(start_pair, data):
    (cut_off, healthy), (store, _) = await start_pair([Listener], weight=0)
    await healthy.add_subscription(TypeSubscription("notes", "listener"))
    for name in "ab":
        await healthy.publish_message(name, TopicId("notes", "1"), durable=True)
    await eventually(lambda: len(started) == 2)
    assert stats_of(cut_off).agents
    store.fault = "refuses"
    gates["g"].set()
    await eventually(lambda: not any(key.startswith("message/") for key in data.records))
    assert json.loads(data.rows["listener/1"].value)["done"] == ["a", "b"]


@concurrency(per_agent=1)
class SerialListener(Listener):
    pass


async def test_later_events_follow_a_redirected_one_although_the_store_is_back(start_pair, data, monkeypatch):
    (cut_off, healthy), (store, _) = await start_pair([SerialListener], weight=0)
    await healthy.add_subscription(TypeSubscription("notes", "seriallistener"))
    for name in "abc":
        await healthy.publish_message(name, TopicId("notes", "1"), durable=True)
    await eventually(lambda: started)
    redirect = inbox._redirect

    def redirect_and_recover(queue):
        redirect(queue)
        store.fault = None

    monkeypatch.setattr(inbox, "_redirect", redirect_and_recover)
    assert stats_of(cut_off).agents
    store.fault = "refuses"
    gates["g"].set()
    await eventually(lambda: not any(key.startswith("message/") for key in data.records))
    assert json.loads(data.rows["seriallistener/1"].value)["done"] == ["a", "b", "c"]


async def test_agent_in_memory_stays_on_withdrawn_host_until_it_gets_job(start_pair):
    (cut_off, healthy), (store, _) = await start_pair(weight=0)
    agent = AgentId("counter", "1")
    await healthy.send_message(Work("a"), agent)
    store.fault = "refuses"
    await eventually(lambda: node_of(cut_off).directory.home("counter/1") == node_of(healthy).node_id)
    await eventually(lambda: node_of(healthy).record.types["counter"].weight)
    assert await healthy.send_message(Work("a"), agent) == 2
    assert await (await healthy.submit(Work("a"), agent)).result() == 1


async def test_starved_host_keeps_a_store_that_responds(start_pair, monkeypatch):
    (starved, healthy), (store, _) = await start_pair(weight=0)
    claim = store.claim

    async def in_several_round_trips(keys):
        for _ in range(30):
            block_loop(withdrawal.TICK_S)
            await asyncio.sleep(0)
        return await claim(keys)

    monkeypatch.setattr(store, "claim", in_several_round_trips)
    await healthy.send_message(Work("a"), AGENTS[0])
    assert (stats_of(starved).store_reachable, stats_of(starved).agents) == (True, {"serial": 1})


async def test_nothing_moves_when_all_hosts_lose_store(start_pair, data, caplog):
    hosts, stores = await start_pair()
    await asyncio.gather(*(hosts[0].send_message(Work("a"), agent) for agent in AGENTS))
    before = [stats_of(host).agents for host in hosts]
    stores[0].fault, stores[1].fault = "refuses", "hangs"
    await eventually(lambda: not any(stats_of(host).store_reachable for host in hosts))
    stores[0].fault = stores[1].fault = None
    await eventually(lambda: all(stats_of(host).store_reachable for host in hosts))
    assert [stats_of(host).agents for host in hosts] == before
    assert "has lost the state store" not in caplog.text


def test_each_withdrawal_doubles_time_to_return():
    health, waits = StoreHealth(), []
    for _ in range(3):
        for _ in range(FAILED_TICKS):
            assert not health.is_lost
            health.record(failed=True, is_needed=False)
        health.withdrew()
        waits.append(0)
        while health.is_lost:
            health.record(failed=False, is_needed=False)
            waits[-1] += 1
    assert waits == [RECOVERY_TICKS, 2 * RECOVERY_TICKS, 4 * RECOVERY_TICKS]


# -- a full store ----------------------------------------------------------------------------------------------------


class Full(MemoryRecordStore):
    """While it is full, it loads the agents that it has, and refuses to write anything."""

    is_full, refusals = False, 0

    async def claim(self, keys):
        self._refuse_if(not self.data.rows.keys() >= set(keys))
        return await super().claim(keys)

    async def transact(self, transactions):
        self._refuse_if(any(one.changes for one in transactions))
        return await super().transact(transactions)

    def _refuse_if(self, needs_space):
        if self.is_full and needs_space:
            self.refusals += 1
            raise StoreError("it is full", committed=False)


async def test_event_waits_without_running_again_while_store_is_full(wired, data, monkeypatch):
    monkeypatch.setattr(inbox, "MAX_PAUSE_S", 0.001)
    store = Full(data)
    host = await wired.host(Listener, state=store)
    await host.add_subscription(TypeSubscription("notes", "listener"))
    await host.publish_message("a", TopicId("notes", "1"), durable=True)
    await eventually(lambda: started)
    store.is_full = True
    gates["g"].set()
    await eventually(lambda: store.refusals >= failures.MAX_LOST_COMMITS)
    assert started == ["a"]
    store.is_full = False
    await eventually(lambda: data.rows["listener/1"].value)
    assert (json.loads(data.rows["listener/1"].value)["done"], host.dead_letters_count) == (["a"], 0)


async def test_host_that_has_lost_the_store_gets_its_rate_permits_from_another(wired, data):
    @persistent(False)
    @concurrency(per_minute=60)
    class Metered(Worker):
        pass

    store = MemoryRecordStore(data)
    cut_off = await wired.host(Metered, state=store)
    metered = AgentId("metered", "1")
    await within(cut_off.send_message(Work("first"), metered))
    store.data = RecordData()
    store.data.is_away = True
    call = asyncio.create_task(cut_off.send_message(Work("second"), metered))
    await asyncio.sleep(3)
    assert started == ["first"]

    await wired.host(Metered, state=MemoryRecordStore(data))
    assert await within(call) == "SECOND"
    assert instance_of(cut_off, "metered/1").done == ["first", "second"]
