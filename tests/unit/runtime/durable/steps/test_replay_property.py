"""A wait, crash or handover never blocks a workflow, nor changes a decision that it has acted on."""

from __future__ import annotations

import asyncio
import contextvars
from itertools import combinations
from uuid import uuid4

import pytest
from autogen_core import AgentId
from hypothesis import HealthCheck, Phase, example, given, note, settings
from hypothesis import strategies as st

from tests.support import effort
from tests.support.clusters import within
from tests.support.internals import lifecycle_of
from tests.support.mistakes import messages_named
from tests.twins.clock import run_in_virtual_time
from tests.twins.records import MemoryRecordStore, RecordData
from tests.unit.runtime.durable.steps.workflows import Helper, Interpreter, World, workflows, worlds
from tests.unit.runtime.wired import wired_cluster
from zmqagents.runtime.dispatch import ordering

faults = st.dictionaries(st.integers(1, 24), st.sampled_from(["crash", "handover"]), max_size=2)
"""By the number of the event at which they happen: a step begins, or the handler sees an outcome."""

QUICK, SLOW, WAIT = ("step", 0.002, 0.045, "ok"), ("step", 0.045, 0, "ok"), ("signal", 0.045, None)
FLAKY = ("step", 0, 0, "first fails")
PHASES = (Phase.explicit, Phase.generate)  # a failure depends on timing, so shrinking it would only take long


async def run(workflow, faults, store_delay_s):
    """Returns the world in which the workflow has finished."""
    name, data, agent = uuid4().hex, RecordData(), AgentId("interpreter", "1")
    world = worlds[name] = World(workflow)
    data.delay_s = store_delay_s
    stores, disturbances, events = {}, [], iter(range(1, 1 << 30))

    async def start_host():
        store = MemoryRecordStore(data)
        host = cluster.make(state=store, drain_timeout_s=30)
        await Interpreter.register(host, "interpreter", Interpreter)
        await Helper.register(host, "helper", Helper)
        stores[host] = store
        world.hosts.append(host)
        await host.start()

    async def hand_over(host):
        await start_host()
        await host.stop()

    def disturb():
        fault = faults.get(next(events))
        if fault is None or not all(one.done() for one in disturbances):
            return
        host = world.attempts[-1].runtime
        if host not in stores:
            return
        store = stores.pop(host)
        if fault == "crash":
            for attempt in world.attempts:
                attempt.is_dead |= attempt.runtime is host
            world.hosts.remove(host)
            store.data = RecordData()
            store.data.is_away = True
            cluster.kill(host)
            killed.append((host, store))
        work = start_host() if fault == "crash" else hand_over(host)
        disturbances.append(outside.run(asyncio.ensure_future, work))

    async with wired_cluster() as cluster:
        killed, world.on_event, outside = [], disturb, contextvars.copy_context()
        world.caller = await cluster.host(state=MemoryRecordStore(data))
        await start_host()
        try:
            await within((await world.caller.submit(name, agent, job_id=name)).result())
            world.on_event = lambda: None
            await within(asyncio.gather(*disturbances))
            world.state = await world.caller.agent_save_state(agent)
        finally:
            for task in world.tasks:
                task.cancel()
            for host, store in killed:
                store.data.is_away = False
                await lifecycle_of(host).stop_quickly(0)
    return worlds.pop(name)


def assert_consistent(world):
    for earlier, later in combinations(world.attempts, 2):
        acted_on = earlier.seen[: min(earlier.acted_on, len(later.seen))]
        assert later.seen[: len(acted_on)] == acted_on, "a replay has taken another branch"
    assert not world.repeated, "a step has run again after the handler had seen its outcome"


@pytest.mark.slow
@settings(
    max_examples=effort.examples(400),
    suppress_health_check=list(HealthCheck),
    phases=PHASES,
)
@given(workflows, faults, st.sampled_from([0, 0.001]))
@example([("retry loop", FLAKY), WAIT], {}, 0)
@example([("except", FLAKY, ("sequence", [QUICK, WAIT]))], {}, 0)
@example([("race", [SLOW, QUICK]), QUICK, WAIT], {}, 0)
@example([("each", QUICK), QUICK, WAIT], {}, 0)
def test_replay_takes_the_branches_that_were_acted_on_and_repeats_only_steps_that_were_cut_off(
    monkeypatch, caplog, workflow, faults, store_delay_s
):
    caplog.clear()
    monkeypatch.setattr(ordering, "PAUSE_S", 0)
    monkeypatch.setattr(ordering, "STAGGER_S", 0)
    note(f"{workflow=}, {faults=}, {store_delay_s=}")
    try:
        world = run_in_virtual_time(run(workflow, faults, store_delay_s))
    finally:  # also if a later replay got further, and to explain a timeout
        assert not messages_named(caplog, "job-blocked")
    assert_consistent(world)
    assert world.state == {"started": 1}
    if "crash" not in faults.values():
        assert max(world.executions.values()) == 1
