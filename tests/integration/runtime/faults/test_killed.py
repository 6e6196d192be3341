"""SIGKILL: all members notice and continue; a restarted process supersedes its previous incarnation."""

from __future__ import annotations

import asyncio
import signal
import time

import pytest

from tests.support.actors import start, told
from tests.support.agents import agent
from tests.support.clusters import Cluster, eventually, within
from tests.support.messages import Number
from tests.support.processes import Launch
from tests.support.timeouts import DEADLINE_S
from zmqagents import PeerLost

pytestmark = pytest.mark.integration

FOR_EVER_MS = 60_000


async def test_calls_of_three_processes_end_when_their_target_is_killed(cluster: Cluster, launch: Launch) -> None:
    names = ["ann", "bob", "cy"]
    [target] = await start(launch, cluster.name, "target", kinds={"sleeper": "sleeper"})
    callers = await start(launch, cluster.name, *names, count=False)
    for caller, others in zip(callers, (["bob", "cy"], ["ann", "cy"], ["ann", "bob"]), strict=True):
        await caller.tell("wait_for_peers", names=["target", *others])
        await told(caller, "wait_for_peers")
        await caller.tell("call", agent_type="sleeper", key=caller.name, number=FOR_EVER_MS)
        await caller.tell("wait_for_peers", names=others)
    await target.all_reports("handling", len(names))

    killed_s = time.monotonic()
    target.kill()
    calls = await asyncio.gather(*(told(caller, "call") for caller in callers))
    known_s = await asyncio.gather(*(told(caller, "wait_for_peers") for caller in callers))
    assert [call.get("error") for call in calls] == ["PeerLost"] * 3
    assert all("target" in call["text"] for call in calls)
    assert min(known_s) > killed_s


async def test_restarted_process_supersedes_its_frozen_incarnation_at_once(cluster: Cluster, launch: Launch) -> None:
    # With PINGs so rare the frozen process itself would not be noticed before the test fails.
    caller = await cluster.host(discovery="mdns", zmtp_heartbeat_s=DEADLINE_S)
    [old] = await start(launch, cluster.name, "worker-1", count=False, kinds={"sleeper": "sleeper"})
    await within(caller.wait_for_agents("sleeper"))
    call = asyncio.ensure_future(caller.send_message(Number(FOR_EVER_MS), agent("sleeper")))
    await old.report("handling")
    (old_peer,) = caller.peers()
    old.signal(signal.SIGSTOP)
    assert not call.done()

    starting = asyncio.ensure_future(
        start(launch, cluster.name, "worker-1", count=False, kinds={"sleeper": "sleeper"}, join_timeout_s=0.5)
    )
    await eventually(lambda: any(peer.node_id != old_peer.node_id for peer in caller.peers()))
    with pytest.raises(PeerLost, match="worker-1"):
        await within(call)
    [new] = await starting
    assert [peer.instance_id for peer in caller.peers()] == ["worker-1"]
    assert await within(caller.send_message(Number(0), agent("sleeper"))) == Number(new.pid)


async def test_idempotent_calls_are_retried_elsewhere_when_their_process_is_killed(
    cluster: Cluster, launch: Launch
) -> None:
    keys = [str(number) for number in range(24)]
    names = ["w1", "w2", "w3"]
    caller, workers = await asyncio.gather(
        cluster.host(discovery="mdns"),
        start(launch, cluster.name, *names, count=False, kinds={"choosy": "choosy"}),
    )
    await within(caller.wait_for_agents("choosy", 3))
    killed, *others = workers
    calls = asyncio.gather(*(caller.send_message(Number(killed.pid), agent("choosy", key)) for key in keys))
    first = await killed.report("handling")

    killed.kill()

    answers = dict(zip(keys, await within(calls), strict=True))
    assert {answer.value for answer in answers.values()} == {worker.pid for worker in others}
    assert answers[first["key"]].value != killed.pid
