"""``@concurrency`` and ``@interleave``: turns, slots, re-entrancy, deadlocks, and queues when a process stops."""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field

import pytest
from autogen_core import (
    AgentId,
    CancellationToken,
    MessageContext,
    RoutedAgent,
    TopicId,
    TypeSubscription,
    message_handler,
    rpc,
)

from tests.support.clusters import eventually, joined_peers, within
from tests.support.internals import lifecycle_of, registry_of
from zmqagents import (
    BackpressureError,
    CallTimeoutError,
    Concurrency,
    ConfigError,
    DeadlockError,
    concurrency,
    interleave,
)
from zmqagents.protocol.connections.features import FEATURES
from zmqagents.protocol.wire.records import LINEAGE
from zmqagents.runtime.serialization.state import decode_state
from zmqagents.state.sqlite import SqliteStore


@dataclass
class Work:
    """Waits for the gate of its name, then calls the first of ``path`` with the rest, ``fan`` times at once."""

    name: str
    path: list[str] = field(default_factory=list)
    fan: int = 1


@dataclass
class Status:
    pass


class Worker(RoutedAgent):
    def __init__(self, scene):
        super().__init__("works when it is let")
        self.scene, self.log = scene, []

    @message_handler
    async def work(self, message: Work, ctx: MessageContext) -> str:
        self.scene.started.append(message.name)
        self.log.append(f"began {message.name}")
        await self.scene.gates[message.name].wait()
        if message.path:
            child, to = Work(f"{message.name}+", message.path[1:]), AgentId.from_str(message.path[0])
            await asyncio.gather(*(self.send_message(child, to) for _ in range(message.fan)))
        self.log.append(f"ended {message.name}")
        return self.runtime.config.instance_id

    @interleave
    @rpc
    async def status(self, message: Status, ctx: MessageContext) -> str:
        return ", ".join(self.log)

    async def save_state(self):
        return {"log": self.log}

    async def load_state(self, state):
        self.log = state["log"]


class Scene:
    def __init__(self, cluster):
        self.cluster = cluster
        self.started, self.hosts = [], []
        self.gates = defaultdict(asyncio.Event)
        self.caller = None

    async def host(self, agent_type, state=None, **limits):
        host = self.cluster.make(concurrency={agent_type: Concurrency(**limits)}, state=state, drain_timeout_s=60)
        await Worker.register(host, agent_type, lambda: Worker(self))
        await host.add_subscription(TypeSubscription(agent_type, agent_type))
        await host.start()
        self.hosts.append(host)
        self.caller = self.caller or host
        await eventually(lambda: all(joined_peers(one) == len(self.cluster.endpoints()) - 1 for one in self.hosts))
        return host

    def call(self, to, name, *path, fan=1, **options):
        message = Work(name, list(path), fan)
        return asyncio.ensure_future(self.caller.send_message(message, AgentId.from_str(to), **options))

    def open(self, *names):
        for name in names:
            self.gates[name].set()

    async def finish(self, *calls):
        opened = asyncio.Event()
        opened.set()
        self.gates.default_factory = lambda: opened
        self.open(*self.gates)
        return await within(asyncio.gather(*calls, return_exceptions=True))

    async def reaches(self, *, started, queued):
        def depth():
            running = [lifecycle_of(host).running for host in self.hosts if lifecycle_of(host).running]
            return sum(len(pool.queued) for one in running for pool in one.limiter.pools.values())

        await eventually(lambda: (len(self.started), depth()) == (started, queued))


@pytest.fixture(params=["local", "remote"])
async def scene(cluster, request, monkeypatch):
    monkeypatch.setattr("zmqagents.runtime.limits.limiter.ROUND_S", 0.02)
    scene = Scene(cluster)
    if request.param == "remote":
        scene.caller = await cluster.host()
    yield scene
    await scene.finish()


def succeeded(results):
    return all(isinstance(result, str) for result in results)


async def test_calls_and_events_take_turns_in_order_of_arrival(scene):
    await scene.host("a", per_agent=1)
    first = scene.call("a/1", "x")
    await scene.reaches(started=1, queued=0)
    await scene.caller.publish_message(Work("y"), TopicId("a", "1"))
    last = scene.call("a/1", "z")
    await scene.reaches(started=1, queued=2)
    await scene.finish(first, last)
    log = await scene.caller.send_message(Status(), AgentId("a", "1"))
    assert log == "began x, ended x, began y, ended y, began z, ended z"


async def test_busy_agent_does_not_occupy_the_slots_of_others(scene):
    host = await scene.host("a", per_agent=1, per_process=2)
    calls = [scene.call(f"a/{key}", key) for key in "11123"]
    await scene.reaches(started=2, queued=3)
    [queue] = (await host.stats()).queues
    assert (scene.started, queue.depth, queue.running, queue.limit) == (["1", "2"], 3, 2, 2)
    assert succeeded(await scene.finish(*calls))
    assert (await host.stats()).queues[0].count == 5


@pytest.mark.parametrize(
    ("fair_by", "order"),
    [
        (None, "a1 a1 a2 a3 b1 a1"),
        (lambda agent: agent.key[0], "a1 a1 b1 a2 a3 a1"),
        (lambda agent: {"b1": "b"}[agent.key], "a1 a1 a2 a3 b1 a1"),
        (lambda agent: [], "a1 a1 a2 a3 b1 a1"),
    ],
    ids=["agents", "tenants", "raises", "unhashable"],
)
async def test_slots_go_to_tenants_and_their_agents_in_rotation(scene, fair_by, order):
    await scene.host("a", per_process=1, fair_by=fair_by)
    calls = []
    for queued, key in enumerate(["a1", "a1", "a1", "a2", "a3", "b1"]):
        calls.append(scene.call(f"a/{key}", key))
        await scene.reaches(started=1, queued=queued)
    assert succeeded(await scene.finish(*calls))
    assert scene.started == order.split()


async def test_job_that_waits_for_the_rate_stays_queued_also_after_a_restart(scene, tmp_path):
    scene.open("x", "y")
    host = await scene.host("a", f"sqlite:///{tmp_path}/state.db", per_minute=1, max_queued=0)
    await within(scene.call("a/1", "x"))
    await scene.caller.submit(Work("y"), AgentId("a", "2"), job_id="y")
    await scene.reaches(started=1, queued=1)
    await within(host.stop())
    await host.start()
    await scene.reaches(started=1, queued=1)
    status = await host.job(AgentId("a", "2"), "y").status()
    assert (status.state, status.attempts) == ("queued", 0)


async def test_interleaved_handler_skips_the_queue_and_persists_no_half_turn(scene, tmp_path, monkeypatch):
    committed, transact = [], SqliteStore.transact

    def record(store, transactions, *others, **options):
        committed.extend(change for one in transactions for change in one.changes if change.key == "a/1")
        return transact(store, transactions, *others, **options)

    monkeypatch.setattr(SqliteStore, "transact", record)
    await scene.host("a", f"sqlite:///{tmp_path}/state.db", per_agent=1, per_process=1, max_queued=1)
    calls = [scene.call("a/1", name, "a/1") for name in "xy"]
    await scene.reaches(started=1, queued=1)
    assert await within(scene.caller.send_message(Status(), AgentId("a", "1"))) == "began x"
    assert succeeded(await scene.finish(*calls))
    assert [decode_state(change.value)["log"][-1] for change in committed if change.value] == ["ended x", "ended y"]


async def test_full_queue_refuses_a_call_but_not_an_event(scene):
    await scene.host("a", per_agent=1, max_queued=1)
    calls = [scene.call("a/1", name) for name in "xy"]
    await scene.reaches(started=1, queued=1)
    with pytest.raises(BackpressureError, match="max_queued=1"):
        await within(scene.call("a/1", "refused"))
    await scene.caller.publish_message(Work("event"), TopicId("a", "1"))
    await scene.finish(*calls)
    await eventually(lambda: scene.started == ["x", "y", "event"])


async def test_call_that_times_out_or_is_cancelled_in_the_queue_never_runs(scene):
    await scene.host("a", per_agent=1)
    token = CancellationToken()
    calls = [scene.call("a/1", "x"), scene.call("a/1", "cancelled", cancellation_token=token), scene.call("a/1", "z")]
    await scene.reaches(started=1, queued=2)
    with pytest.raises(CallTimeoutError):
        await scene.call("a/1", "late", timeout_s=0.05)
    token.cancel()
    await scene.reaches(started=1, queued=1)
    await scene.finish(*calls)
    assert scene.started == ["x", "z"]


async def test_call_back_through_other_processes_is_admitted(scene):
    await scene.host("a", per_agent=1, per_process=1, max_queued=0)
    await scene.host("b")
    await scene.host("c", per_agent=1)
    assert succeeded(await scene.finish(scene.call("a/1", "x", "b/1", "c/1", "a/1")))


async def test_call_back_through_a_process_without_lineages_is_admitted(scene, monkeypatch):
    await scene.host("a", per_agent=1, per_process=1)
    monkeypatch.setattr("zmqagents.runtime.cluster.membership.FEATURES", FEATURES - {LINEAGE})
    await scene.host("b")
    assert succeeded(await scene.finish(scene.call("a/1", "x", "b/1", "a/1")))


async def test_parallel_calls_of_one_handler_take_turns(scene):
    await scene.host("a", per_agent=1)
    await scene.host("b")
    scene.open("x", "x+")
    call = scene.call("b/1", "x", "a/1", "b/2", fan=2)
    await scene.reaches(started=3, queued=1)
    assert succeeded(await scene.finish(call))


async def test_limit_holds_while_handlers_await_agents_of_another_type(scene):
    await scene.host("a", per_process=2)
    await scene.host("model")
    scene.open("x")
    calls = [scene.call(f"a/{key}", "x", "model/1") for key in range(5)]
    await scene.reaches(started=4, queued=3)
    assert succeeded(await scene.finish(*calls))


async def test_children_share_the_slots_of_the_parents_that_await_them(scene):
    await scene.host("a", per_process=2)
    calls = [scene.call(f"a/{key}", "x", "a/child", fan=3) for key in range(3)]
    await scene.reaches(started=2, queued=1)
    scene.open("x")
    await scene.reaches(started=4, queued=5)
    assert succeeded(await scene.finish(*calls))


async def test_pools_that_wait_for_each_other_make_progress(scene):
    for agent_type in "ab":
        await scene.host(agent_type, per_process=1)
    calls = [scene.call("a/1", "x", "b/2"), scene.call("b/1", "y", "a/2")]
    await scene.reaches(started=2, queued=0)
    assert succeeded(await scene.finish(*calls))


async def test_parent_progresses_when_its_child_queues_behind_a_message_that_needs_its_slot(scene):
    await scene.host("a", per_agent=1, per_process=1)
    calls = [scene.call("a/1", "x", "a/2"), scene.call("a/2", "y")]
    await scene.reaches(started=1, queued=1)
    assert succeeded(await scene.finish(*calls))


async def test_one_of_two_chains_that_wait_for_each_other_fails_naming_the_holder(scene):
    for agent_type in "ab":
        await scene.host(agent_type, per_agent=1)
    calls = [scene.call("a/1", "x", "b/1"), scene.call("b/1", "y", "a/1")]
    await scene.reaches(started=2, queued=0)
    [error] = [result for result in await scene.finish(*calls) if not isinstance(result, str)]
    with pytest.raises(DeadlockError, match=r"the lock of [ab]/1 on node-\d .* its handler of Work"):
        raise error


async def test_calls_that_did_not_wait_are_counted_once(scene):
    host = await scene.host("a", per_agent=1)
    await scene.finish(*(scene.call(f"a/{key}", "x") for key in range(3)))
    for _ in range(2):
        [queue] = (await host.stats()).queues
        assert (queue.count, queue.total_s, queue.buckets) == (3, 0, [3])


async def test_cluster_limit_is_divided_among_the_hosts(scene):
    hosts = [await scene.host("a", per_cluster=5) for _ in range(2)]
    calls = [scene.call(f"a/{key}", "x") for key in range(60)]
    await scene.reaches(started=5, queued=55)
    assert sorted([(await host.stats()).queues[0].limit for host in hosts]) == [2, 3]
    assert succeeded(await scene.finish(*calls))


@pytest.mark.parametrize("scene", ["remote"], indirect=True)
async def test_stopping_process_passes_queued_calls_to_the_next_home(scene):
    old = await scene.host("a", per_agent=1, per_process=1)
    running, same_agent, other_agent = scene.call("a/1", "x"), scene.call("a/1", "y"), scene.call("a/2", "z")
    await scene.reaches(started=1, queued=2)
    new = await scene.host("a", per_agent=1, per_process=1)
    scene.open("z")
    stopping = asyncio.ensure_future(old.stop())
    assert await within(other_agent) == new.config.instance_id
    assert await scene.finish(running, same_agent, stopping) == [old.config.instance_id, new.config.instance_id, None]
    assert await new.send_message(Status(), AgentId("a", "1")) == "began x, ended x, began y, ended y"


@pytest.mark.parametrize("scene", ["remote"], indirect=True)
async def test_host_with_a_queue_leases_idle_slots_and_returns_them(scene):
    busy = await scene.host("a", per_cluster=6)
    await scene.host("a", per_cluster=6)
    scene.open("where")
    agents = {await scene.call(f"a/{key}", "where") == busy.config.instance_id: f"a/{key}" for key in range(30)}
    scene.started.clear()
    calls = [scene.call(agents[True], name) for name in "xxyyyyy"]
    await scene.reaches(started=5, queued=2)
    calls += [scene.call(agents[False], "z") for _ in range(3)]
    await scene.reaches(started=6, queued=4)
    await eventually(lambda: lifecycle_of(busy).running.limiter.pools["a"].stats().limit == 3)
    assert len(scene.started) == 6
    scene.open("x")
    await scene.reaches(started=8, queued=2)
    assert "".join(scene.started) == "xxyyyzzz"
    assert succeeded(await scene.finish(*calls))


async def test_settings_override_the_class_which_overrides_its_base(cluster):
    base = concurrency(per_agent=1, per_process=2, max_queued=3)(type("Base", (Worker,), {}))
    derived = concurrency(per_process=4)(type("Derived", (base,), {}))
    runtime = cluster.make(concurrency={"a": {"max_queued": 5}})
    await derived.register(runtime, "a", lambda: derived(None))
    assert registry_of(runtime).limits["a"].concurrency == Concurrency(per_agent=1, per_process=4, max_queued=5)


@pytest.mark.parametrize(
    "limits",
    [
        {"per_agent": 0},
        {"per_process": 1.5},
        {"max_queued": -1},
        {"per_minute": 0},
        {"fair_by": "key"},
        {"fair_by": lambda: 1},
        {"per_minute": 10**400},
        {"per_host": 1},
        8,
    ],
)
async def test_invalid_limit_is_named(cluster, limits):
    with pytest.raises(ConfigError, match=r"concurrency\['a'\]"):
        cluster.make(concurrency={"a": limits})


@pytest.mark.parametrize("argument", [RoutedAgent, 1])
def test_decorator_without_parentheses_or_names_shows_its_usage(argument):
    with pytest.raises(TypeError, match=r"write @concurrency\(per_agent=1\)"):
        concurrency(argument)
