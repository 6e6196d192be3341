"""With a state store, killing processes loses no confirmed call and applies none twice, on each engine."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path

import pytest

from tests.integration.state.state_faults import count_through_faults
from tests.support.actors import start
from tests.support.agents import agent
from tests.support.clusters import Cluster, within
from tests.support.databases import Server
from tests.support.effort import soak
from tests.support.fault_messages import Add, Added
from tests.support.processes import Launch, Program
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("engine", ["sqlite", *soak("redis", "postgresql")])
async def test_each_call_counts_once_while_its_hosts_are_killed_and_frozen(
    cluster: Cluster, launch: Launch, tmp_path: Path, engine: str, request: pytest.FixtureRequest
) -> None:
    server: Server | None = None if engine == "sqlite" else request.getfixturevalue(f"{engine}_server")
    url = f"sqlite://{tmp_path}/states.db" if server is None else server.fresh_url()
    await within(count_through_faults(cluster, launch, url, faults=3, server=server), 2 * DEADLINE_S)


async def test_states_and_reminders_survive_killing_all_processes(
    cluster: Cluster, launch: Launch, tmp_path: Path
) -> None:
    tally = agent("tally")

    async def call(caller: ZmqAgentRuntime) -> int:
        added: Added = await within(caller.send_message(Add(0), tally))
        return added.total

    async def hosts(*names: str) -> list[Program]:
        kinds = {"tally": "tally"}
        state = f"sqlite://{tmp_path}/states.db"
        return await start(launch, cluster.name, *names, count=False, kinds=kinds, state=state)

    first = await hosts("one", "two")
    caller = await cluster.host(discovery="mdns")
    assert [await call(caller) for _ in range(5)] == [1, 2, 3, 4, 5]
    due_s = time.monotonic() + 1.0
    await within(caller.remind(tally, Add(100), in_s=1.0))
    for host in first:
        host.kill()
    await asyncio.sleep(max(due_s - time.monotonic(), 0.0))  # the reminder is missed

    await hosts("three", "four")
    calls = 1
    while await call(caller) == 5 + calls:  # until the reminder has counted, too
        calls += 1
    assert await call(caller) == 5 + calls + 2
