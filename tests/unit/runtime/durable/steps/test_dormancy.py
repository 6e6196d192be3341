"""A waiting job with a long journal keeps its handler in memory, and nobody else is hindered by that."""

from __future__ import annotations

import asyncio
from collections import Counter
from itertools import product

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, event, rpc

from tests.support.clusters import eventually
from tests.unit.runtime.durable.steps.scripts import ACTOR, SOLOIST, Actor, Soloist, calls, paid, reach, script
from tests.unit.runtime.durable.workers import gates
from zmqagents import (
    JobCancelledError,
    concurrency,
    durable_sleep,
    interleave,
    send_part,
    step,
    wait_for_job,
    wait_for_signal,
)
from zmqagents.runtime.durable.attempt import dormancy
from zmqagents.runtime.durable.replay import open_waits
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler

AT_ONCE_S = 0.2
seen = []


@pytest.fixture(autouse=True)
def _stay_long(monkeypatch):
    seen.clear()
    monkeypatch.setattr(dormancy, "STAY_S", 1.0)


async def warm_up():
    """Two runs of the handler, and a journal that is worth staying for."""
    for _ in range(dormancy.MIN_ENTRIES):
        await step("item", int)
    await durable_sleep("pause", 0.05)
    calls["warm"] += 1


async def patient(agent):
    await warm_up()
    calls["holding"] += 1
    try:
        return await wait_for_signal("go")
    finally:
        await asyncio.sleep(0.01)
        calls["holding"] -= 1


async def look(_):
    return calls["holding"]


async def dormant(runtime, function=patient, agent=SOLOIST, **options):
    warm = calls["warm"]
    job = await runtime.submit(script(function), agent, **options)
    await eventually(lambda: calls["warm"] > warm)
    await reach(job, "waiting")
    return job


async def at_once(awaitable):
    return await asyncio.wait_for(awaitable, AT_ONCE_S)


class Listener(Actor):
    @event
    async def on_news(self, message: int, ctx: MessageContext) -> None:
        seen.append(calls["holding"])

    @interleave
    @rpc
    async def on_glance(self, message: float, ctx: MessageContext) -> int:
        holding = calls["holding"]
        await asyncio.sleep(message)
        return holding


class Unpersisted(RoutedAgent):
    def __init__(self):
        super().__init__("Has no state")

    on_name, on_news, on_glance = Actor.on_name, Listener.on_news, Listener.on_glance


@concurrency(per_agent=1, max_queued=0)
class Serial(Listener):
    pass


# -- the job itself


@pytest.mark.parametrize("agent", [ACTOR, SOLOIST], ids=str)
async def test_dormant_job_is_waiting_and_continues_without_a_replay(host, caller, agent):
    job = await dormant(caller, agent=agent, attempt_timeout_s=1)
    await asyncio.sleep(2)
    status = await job.status()
    assert (status.state, status.attempts, [wait.name for wait in status.waiting_for]) == ("waiting", 0, ["go"])
    await job.signal("go", 7)
    assert (await at_once(job.result()), calls["patient"], (await job.status()).attempts) == ("7", 2, 1)


async def test_deadline_ends_the_wait_of_a_dormant_job(host):
    async def impatient(_):
        await warm_up()
        with pytest.raises(TimeoutError):
            await wait_for_signal("go", timeout_s=1)

    job = await dormant(host, impatient)
    assert (await asyncio.wait_for(job.result(), 1 + AT_ONCE_S), calls["impatient"]) == ("None", 2)


async def test_cancelled_dormant_job_cleans_up_once(host):
    async def tidy(agent):
        try:
            await patient(agent)
        except asyncio.CancelledError:
            await step("undo", paid, "undo")
            raise

    job = await dormant(host, tidy)
    assert await at_once(job.cancel())
    await eventually(lambda: calls["undo"], AT_ONCE_S)
    with pytest.raises(JobCancelledError):
        await job.result()
    assert (calls["undo"], calls["holding"], (await job.status()).last_error) == (1, 0, None)


async def test_crash_of_its_host_costs_a_dormant_job_nothing(host, caller, start_host, kill):
    job = await dormant(caller)
    await start_host(Actor, Soloist)
    kill(host)
    await asyncio.sleep(1)
    await job.signal("go", 7)
    assert await job.result() == "7"
    status = await job.status()
    assert (status.attempts, status.last_error, len(await job.steps())) == (1, None, dormancy.MIN_ENTRIES)


async def test_stopping_host_does_not_wait_for_a_dormant_job(start_host, wired):
    host, caller = await start_host(Soloist, drain_timeout_s=30), await wired.host()
    job = await dormant(caller)
    await asyncio.wait_for(host.stop(), 1)
    assert calls["holding"] == 0
    await start_host(Soloist)
    await job.signal("go", 7)
    assert await job.result() == "7"


async def test_agent_of_a_dormant_job_migrates_at_once(start_host):
    host = await start_host(Actor, placements={"actor": "rebalance"})
    jobs = [await dormant(host, agent=AgentId("actor", str(number))) for number in range(12)]
    await start_host(Actor, placements={"actor": "rebalance"})
    await eventually(lambda: calls["holding"] < len(jobs))
    for job in jobs:
        await job.signal("go", 7)
    assert {await job.result() for job in jobs} == {"7"}


async def test_reader_gets_the_parts_and_statuses_of_a_replay(host):
    async def talker(_):
        await send_part("before")
        await warm_up()
        await durable_sleep("rest", 1)
        await send_part("after")

    job = await host.submit(script(talker), ACTOR)
    items = [one async for one in job.parts(with_status=True)]
    told = [one.state if hasattr(one, "state") else (one.message, one.restarted) for one in items]
    assert told == [("before", False), "waiting", ("before", True), "waiting", ("before", True), ("after", False)]
    assert calls["talker"] == 2


async def test_task_that_acts_beside_a_dormant_job_is_cancelled_as_by_the_suspension(host):
    async def beside():
        await gates["act"].wait()
        return await step("late", paid, "late")

    async def both(agent):
        return await asyncio.gather(patient(agent), beside())

    job = await dormant(host, both)
    gates["act"].set()
    await eventually(lambda: not calls["holding"], AT_ONCE_S)
    assert (calls["late"], (await job.status()).state) == (0, "waiting")
    await job.signal("go", 7)
    assert await job.result() == "[7, 'late 1']"


# -- what evicts it


@pytest.mark.parametrize("cls", [Listener, Serial, Unpersisted])
@pytest.mark.parametrize("kind", ["call", "interleaved call", "job", "event", "reminder"])
async def test_message_for_its_agent_finds_the_handler_ended(start_host, cls, kind):
    host, agent = await start_host(cls), AgentId(cls.__name__.lower(), "1")
    await host.add_subscription(TypeSubscription("news", agent.type))
    job = await dormant(host, agent=agent)
    assert calls["holding"] == 1

    async def note(_):
        seen.append(calls["holding"])

    match kind:
        case "call":
            await at_once(host.send_message(script(note), agent))
        case "interleaved call":
            seen.append(await at_once(host.send_message(0.05, agent)))
        case "job":
            await host.submit(script(note), agent)
        case "event":
            await host.publish_message(1, TopicId("news", "1"))
        case "reminder":
            await host.remind(agent, script(note))
    await eventually(lambda: seen, AT_ONCE_S)
    await job.signal("go", 7)
    assert (seen, await job.result(), calls["patient"]) == ([0], "7", 3)


async def test_ticket_for_its_slot_finds_the_handler_ended(host):
    job = await dormant(host)
    assert await at_once(host.send_message(script(look), AgentId("soloist", "other"))) == "0"
    await job.signal("go", 7)
    assert await job.result() == "7"


async def test_each_ticket_evicts_only_one_dormant_job(start_host):
    host = await start_host(Actor, concurrency={"actor": {"per_process": 3}})
    for number in range(3):
        await dormant(host, agent=AgentId("actor", str(number)))
    assert await at_once(host.send_message(script(look), AgentId("actor", "other"))) == "2"


async def test_another_host_gets_the_cluster_wide_slot_of_a_dormant_job(start_host):
    limits = {"actor": {"per_cluster": 4}}
    hosts = [await start_host(Actor, concurrency=limits) for _ in range(2)]
    await hosts[0].wait_for_agents("actor", count=2)
    agents = {host.config.instance_id: [] for host in hosts}
    for agent in (AgentId("actor", str(number)) for number in range(30)):
        job = await hosts[0].submit(script(look), agent)
        await job.result()
        agents[(await job.status()).host].append(agent)
    here, there = agents.values()
    for agent in here[:2]:
        await dormant(hosts[0], agent=agent)

    async def busy(_):
        calls["began"] += 1
        await gates["end"].wait()

    jobs = [await hosts[0].submit(script(busy), agent) for agent in there[:3]]
    await eventually(lambda: calls["began"] == 3 and calls["holding"] == 1, 1)
    gates["end"].set()
    await asyncio.gather(*(job.result() for job in jobs))


async def test_finally_block_calls_its_own_agent_only_at_the_end(host):
    async def polite(agent):
        await warm_up()
        try:
            return await wait_for_signal("go")
        finally:
            seen.append(await agent.send_message(script(look), agent.id))

    job = await dormant(host, polite)
    assert (await host.send_message(script(look), SOLOIST), seen) == ("0", [])
    await job.signal("go")
    await job.result()
    assert seen == ["0"]


async def test_long_wait_ends_the_stay(host, monkeypatch):
    monkeypatch.setattr(dormancy, "MAX_STAY_S", 1.0)
    job = await dormant(host)
    assert calls["holding"] == 1
    await eventually(lambda: not calls["holding"], 1 + AT_ONCE_S)
    await job.signal("go", 7)
    assert await job.result() == "7"


async def test_job_that_polls_while_it_holds_a_lock_does_not_starve_others(host, monkeypatch, caplog):
    caplog.set_level("INFO", "zmqagents")
    monkeypatch.setattr(dormancy, "MAX_STAY_S", 1.0)
    lock = asyncio.Lock()

    async def poller(_):
        await warm_up()
        async with lock:
            while not await step("poll", seen.__len__):
                await durable_sleep("pause", 0.2)

    job = await dormant(host, poller)
    assert lock.locked()
    async with lock:
        seen.append("done")
    assert await job.result() == "None"
    assert caplog.text.count("acquire that inside a step") == 1


async def test_forgetting_its_agent_ends_a_dormant_handler(host):
    await dormant(host)
    await host.forget(SOLOIST)
    await eventually(lambda: not calls["holding"], AT_ONCE_S)


# -- what doesn't stay


async def test_memory_of_dormant_handlers_is_bounded(start_host, monkeypatch):
    monkeypatch.setattr(dormancy, "MAX_BYTES", 4 * dormancy.HANDLER_BYTES + 1)
    host = await start_host(Actor)
    jobs = [await dormant(host, agent=AgentId("actor", str(number))) for number in range(10)]
    assert 0 < calls["holding"] < 4
    for job in jobs:
        await job.signal("go", 7)
    assert {await job.result() for job in jobs} == {"7"}


@pytest.mark.parametrize("settings", [{"always_replay": True}, {"concurrency": {"actor": {"per_minute": 60_000}}}])
async def test_job_is_replayed_after_each_wait_with(start_host, settings):
    await dormant(await start_host(Actor, **settings), agent=ACTOR)
    assert calls["holding"] == 0


async def test_job_does_not_stay_beside_another_handler_of_its_agent(host):
    async def busy(_):
        await gates["end"].wait()

    other = await host.submit(script(busy), ACTOR)
    await dormant(host, agent=ACTOR)
    assert calls["holding"] == 0
    gates["end"].set()
    await other.result()


@pytest.mark.parametrize(
    ("agent", "where"),
    [(SOLOIST, "outside steps"), *product([ACTOR, SOLOIST], ["in a step", "with commit"])],
    ids=str,
)
async def test_changes_of_state_end_as_they_do_with_replays(host, monkeypatch, agent, where):
    async def changing(agent):
        await warm_up()
        for number in range(3):
            if where == "outside steps":
                agent.notes.append(number)
            else:
                await step.options(commit=where == "with commit")("note", agent.notes.append, number)
            await durable_sleep("pause", 0.1)
        return agent.notes

    outcomes = []
    for key in "staying", "replayed":
        job = await host.submit(f"{script(changing)} {key}", AgentId(agent.type, key))
        outcomes.append((await job.result(), (await job.status()).warnings))
        monkeypatch.setattr(dormancy, "MAX_STAY_S", 0)
    assert outcomes[0] == outcomes[1]
    assert (calls["changing staying"], calls["changing replayed"]) == (5 if where == "outside steps" else 2, 5)


# -- wide fan-outs

WIDTH = 3 * open_waits.MAX_NARROW


async def gated_child(agent):
    await gates[agent.id.key].wait()
    return int(agent.id.key)


async def collect(agent):
    children = [await agent.runtime.submit(script(gated_child), AgentId("actor", str(n))) for n in range(WIDTH)]
    await durable_sleep("pause", 0.05)
    calls["warm"] += 1
    for finished in asyncio.as_completed([wait_for_job(child) for child in children]):
        await step("note", seen.append, await finished)


async def test_children_on_several_hosts_reach_a_dormant_parent_at_once_and_in_order(host, start_host):
    await start_host(Actor)
    job = await dormant(host, collect)
    order = sorted(range(WIDTH), key=lambda number: number * 7 % WIDTH)
    for count, number in enumerate(order, 1):
        await asyncio.sleep(count % 6 / 200)  # some end while the parent is being suspended
        gates[str(number)].set()
        await eventually(lambda count=count: len(seen) == count, AT_ONCE_S)
    await job.result()
    assert (seen, calls["collect"]) == (list(map(str, order)), 2)


@pytest.mark.parametrize("lost", ["_notify_runner_of_parent", "_wake_parent"])
async def test_dormant_parent_finds_a_child_whose_notice_was_lost(host, monkeypatch, lost):
    job = await dormant(host, collect)
    with monkeypatch.context() as patch:
        patch.setattr(Scheduler, lost, lambda *_: asyncio.sleep(0))
        gates["0"].set()
        await asyncio.sleep(AT_ONCE_S)
    assert bool(seen) == (lost != "_wake_parent")
    for number in range(1, WIDTH):
        gates[str(number)].set()
    await job.result()
    assert Counter(seen) == Counter(map(str, range(WIDTH)))


async def test_replay_submits_an_unfinished_child_again_only_if_it_was_deleted(host):
    async def child(_):
        calls["began"] += 1
        return await wait_for_signal("go")

    async def parent(agent):
        await agent.runtime.submit(script(child), ACTOR, job_id="child")
        await wait_for_signal("go")

    job = await host.submit(script(parent), SOLOIST)
    await reach(job, "waiting")
    await host.forget(ACTOR)
    await job.signal("go")
    await job.result()
    await eventually(lambda: calls["began"] == 2)
