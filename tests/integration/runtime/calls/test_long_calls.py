"""Handlers that run long or call back don't block other calls and events to their process."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.actors import ask, start, told
from tests.support.clusters import Cluster
from tests.support.processes import Launch, Program
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

MIB = 1 << 20
QUICK: dict[str, Any] = {"send_timeout_s": 60.0}


async def host_and_caller(cluster: Cluster, launch: Launch) -> tuple[Program, Program]:
    kinds = {"holder": "holder", "tally": "tally", "listener": "listener"}
    subscribe = {"listener": "news"}
    [host] = await start(launch, cluster.name, "host", count=False, kinds=kinds, subscribe=subscribe, **QUICK)
    [caller] = await start(launch, cluster.name, "caller", count=False, **QUICK)
    await ask(caller, "wait_for", agent_type="holder", count=1)
    return host, caller


async def partners(cluster: Cluster, launch: Launch) -> tuple[Program, Program]:
    [left] = await start(launch, cluster.name, "left", count=False, kinds={"left": "partner"}, **QUICK)
    [right] = await start(launch, cluster.name, "right", count=False, kinds={"right": "partner"}, **QUICK)
    await ask(left, "wait_for", agent_type="right", count=1)
    await ask(right, "wait_for", agent_type="left", count=1)
    return left, right


async def small_calls_and_events_pass(host: Program, caller: Program) -> None:
    added = await ask(caller, "add", keys=["a", "b"], number=1)
    assert [total for _, total in added["answers"].values()] == [1, 1]
    await ask(caller, "publish", topic="news", source="x", count=100, size_bytes=8)
    assert len(await ask(host, "heard", count=100)) == 100


async def test_small_calls_and_events_pass_while_large_calls_run_or_wait_for_capacity(
    cluster: Cluster, launch: Launch
) -> None:
    host, caller = await host_and_caller(cluster, launch)
    await caller.tell("call_at_once", agent_type="holder", count=10, size=8 * MIB)
    assert await ask(host, "holding", count=8) == 8
    await small_calls_and_events_pass(host, caller)
    assert await ask(host, "holding", count=0) == 8, "a large one has no room"
    await ask(host, "let_go")
    assert await told(caller, "call_at_once", DEADLINE_S) == {str(8 * MIB): 10}


async def test_ten_thousand_concurrent_handlers_do_not_block_events_and_other_calls(
    cluster: Cluster, launch: Launch
) -> None:
    host, caller = await host_and_caller(cluster, launch)
    await caller.tell("call_at_once", agent_type="holder", count=10_000, size=1)
    assert await ask(host, "holding", count=10_000, deadline_s=DEADLINE_S) == 10_000
    await small_calls_and_events_pass(host, caller)
    await ask(host, "let_go")
    assert await told(caller, "call_at_once", DEADLINE_S) == {"1": 10_000}


async def test_handler_of_a_very_large_call_calls_back_and_is_called_again(cluster: Cluster, launch: Launch) -> None:
    left, _ = await partners(cluster, launch)
    answers = await ask(left, "call_at_once", agent_type="right", count=3, size=33 * MIB, deadline_s=DEADLINE_S)
    assert answers == {"0": 3}


async def test_nine_thousand_calls_each_way_complete_when_every_handler_calls_back(
    cluster: Cluster, launch: Launch
) -> None:
    left, right = await partners(cluster, launch)
    for actor, other in ((left, "right"), (right, "left")):
        await actor.tell("call_at_once", agent_type=other, count=9_000, message=1)
    assert [await told(actor, "call_at_once", DEADLINE_S) for actor in (left, right)] == [{"0": 9_000}] * 2
