"""A process with a blocked event loop is not declared dead, and starts no work that its callers have abandoned."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tests.support.actors import ask, start, told
from tests.support.clusters import Cluster, within
from tests.support.effort import soak
from tests.support.processes import Launch, Program

pytestmark = pytest.mark.integration

BUSY_S = 12.0
KEYS = [str(number) for number in range(20)]


async def watch(actor: Program, until: asyncio.Future[object], others: set[str], about: str) -> set[str]:
    """The states that it saw of ``about``. AssertionError if it ever misses one of the others."""
    states = set()
    while not until.done():
        peers = await ask(actor, "peers")
        assert {peer["instance_id"] for peer in peers} == others
        states |= {peer["state"] for peer in peers if peer["instance_id"] == about}
        await asyncio.wait([until], timeout=0.25)
    return states


@pytest.mark.soak
async def test_process_that_computes_for_12_s_responds_and_nobody_is_declared_dead(
    cluster: Cluster, launch: Launch
) -> None:
    (busy,), (idle,), (caller,) = await asyncio.gather(
        start(launch, cluster.name, "busy", count=False, kinds={"spinner": "spinner"}),
        start(launch, cluster.name, "idle", count=False, kinds={"tally": "tally"}),
        start(launch, cluster.name, "caller", count=False),
    )
    names = {"busy", "idle", "caller"}
    for actor, name in ((busy, "busy"), (idle, "idle"), (caller, "caller")):
        await ask(actor, "wait_for_peers", names=sorted(names - {name}))
    await caller.tell("call", agent_type="spinner", key="a", number=int(BUSY_S * 1_000))
    await busy.report("spinning")
    call = asyncio.ensure_future(told(caller, "call"))

    async def keep_calling() -> int:
        count = 0
        while not call.done():
            added = await ask(caller, "add", keys=["a", "b"], number=count)
            assert [answer[0] for answer in added["answers"].values()] == [idle.pid] * 2
            count += 1
            await asyncio.wait([call], timeout=0.1)
        return count

    states, of_idle, calls = await asyncio.gather(
        watch(caller, call, names - {"caller"}, "busy"), watch(idle, call, names - {"idle"}, "busy"), keep_calling()
    )
    assert call.result().get("answer") == busy.pid
    assert calls > 1, "other calls were answered meanwhile"
    assert "busy" in states & of_idle
    assert {peer["instance_id"] for peer in await ask(busy, "peers")} == names - {"busy"}
    assert not any(") died" in actor.stderr for actor in (busy, idle, caller))


async def test_handlers_of_calls_whose_deadline_has_passed_while_their_process_was_busy_do_not_start(
    cluster: Cluster, launch: Launch
) -> None:
    (target,), (caller,) = await asyncio.gather(
        start(
            launch,
            cluster.name,
            "target",
            count=False,
            kinds={"spinner": "spinner", "tally": "tally"},
        ),
        start(launch, cluster.name, "caller", count=False),
    )
    await ask(caller, "wait_for_peers", names=["target"])
    await caller.tell("call", agent_type="spinner", key="a", number=4_000)  # the calls are given up long before
    await target.report("spinning")
    late = await ask(caller, "add", keys=KEYS, number=1, timeout_s=0.5)
    assert set(late["answers"].values()) == {"CallTimeoutError"}
    assert (await told(caller, "call")).get("answer") == target.pid
    added = await ask(caller, "add", keys=["after"], number=2)
    assert added["answers"] == {"after": [target.pid, 1]}
    assert await ask(target, "executed") == [["after", 2]]


@pytest.mark.parametrize("found_by", ["seeds", *soak("mdns")])
async def test_agents_of_a_busy_process_are_not_duplicated_by_a_joining_process(
    cluster: Cluster, launch: Launch, tmp_path: Path, found_by: str
) -> None:
    [busy] = await start(launch, cluster.name, "busy", kinds={"tally": "tally"})
    await ask(busy, "add", keys=KEYS, number=1)
    there = {"discovery": "none", "seeds": await ask(busy, "endpoint")} if found_by == "seeds" else {}
    hasty = {"join_timeout_s": 0.2, "discovery_timeout_s": 0.2}
    await busy.tell("block", until=str(tmp_path / "go on"))
    await busy.report("blocked")
    (joined,), (caller,) = await asyncio.gather(
        start(launch, cluster.name, "joined", count=False, kinds={"tally": "tally"}, **there, **hasty),
        start(launch, cluster.name, "caller", count=False, **there, **hasty),
    )
    adding = [asyncio.ensure_future(ask(actor, "add", keys=KEYS, number=2)) for actor in (joined, caller)]
    late = await ask(joined, "add", label="late", keys=["late"], number=3, timeout_s=0.5)
    assert late["answers"] == {"late": "CallTimeoutError"}
    assert not any(asked.done() for asked in adding)
    (tmp_path / "go on").touch()
    for asked in await asyncio.gather(*adding):
        assert {pid for pid, _ in asked["answers"].values()} == {busy.pid}
    assert sorted(await ask(busy, "executed")) == sorted([[key, 1] for key in KEYS] + 2 * [[key, 2] for key in KEYS])


async def test_persisted_agents_continue_beside_a_blocked_process_and_lose_nothing_when_it_resumes(
    cluster, launch, tmp_path
):
    settings = {"kinds": {"tally": "tally"}, "state": f"sqlite:///{tmp_path}/state.db", "discovery": "none"}

    async def add(actor):
        answers = (await ask(actor, "add", keys=KEYS, number=1))["answers"].values()
        assert not [error for error in answers if isinstance(error, str)], actor.stderr
        return {pid for pid, _ in answers}, {total for _, total in answers}

    async def duplicates_resolved():
        while set(await ask(busy, "active")) & set(await ask(joined, "active")):  # noqa: ASYNC110 - other processes
            await asyncio.sleep(0.05)

    [busy] = await start(launch, cluster.name, "busy", **settings)
    await add(busy)
    seed = await ask(busy, "endpoint")
    await busy.tell("block", until=str(tmp_path / "resume"))
    await busy.report("blocked")
    [joined] = await start(launch, cluster.name, "joined", count=False, seeds=seed, join_timeout_s=0.2, **settings)
    assert await add(joined) == ({joined.pid}, {2})
    (tmp_path / "resume").touch()
    await within(duplicates_resolved())
    assert [(await add(actor))[1] for actor in (busy, joined)] == [{3}, {4}]
