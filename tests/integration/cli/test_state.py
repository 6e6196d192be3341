"""``zmqagents state`` beside processes that use the same store, and in pipes."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.agents import Counter, agent
from tests.support.clusters import Cluster, eventually, within
from tests.support.commands import command, ended, run
from tests.support.messages import Number
from tests.support.processes import DEADLINE_S
from zmqagents import StateError, ZmqAgentRuntime
from zmqagents.cli.backup import BATCH_ROWS
from zmqagents.errors import ConfigError

pytestmark = pytest.mark.integration

COUNTER = agent("counter")


@pytest.fixture
def store(tmp_path: Path) -> str:
    return f"sqlite://{tmp_path}/states.db"


async def add(runtime: ZmqAgentRuntime, number: int) -> int:
    """The counter's new total. The call is refused once if the state was changed just before."""
    try:
        answer: Number = await within(runtime.send_message(Number(number), COUNTER))
    except StateError:
        answer = await within(runtime.send_message(Number(number), COUNTER))
    return answer.value


async def test_running_agent_continues_with_the_imported_state(cluster: Cluster, store: str) -> None:
    host = await cluster.host(Counter, state=store)
    assert await add(host, 1) == 1
    line = json.dumps({"agent": "counter/default", "state": {"total": 40}})
    done = await run("state", "import", "-", text=line, ZMQAGENTS_STATE=store)
    assert done.stdout.startswith("imported 1 agents and 0 reminders"), done.stderr
    assert await add(host, 2) == 42


@pytest.mark.real_start
async def test_running_agent_starts_fresh_after_forget(cluster: Cluster, store: str) -> None:
    host = await cluster.host(Counter, state=store)
    assert await add(host, 5) == 5
    await within(host.remind(COUNTER, Number(1), in_s=3_600, name="hourly"))
    done = await run("state", "forget", "counter", "--state", store)
    assert (done.status, done.stdout) == (0, "forgot counter/default\n"), done.stderr
    assert await add(host, 1) == 1
    assert await within(host.reminders(COUNTER)) == []


def store_threads():
    return {thread for thread in threading.enumerate() if thread.name == "zmqagents states.db"}


async def test_claim_is_made_exported_and_released(cluster: Cluster, store: str) -> None:
    async def claim(*arguments):
        return await run("state", "claim", *arguments, ZMQAGENTS_STATE=store)

    await cluster.host(Counter, state=store)
    assert "no process of 'misspelt' is running" in (await claim("misspelt")).stderr
    threads = store_threads()
    with pytest.raises(ConfigError, match="claimed by cluster 'misspelt'"):
        await cluster.host(Counter, state=store)
    assert store_threads() == threads
    exported = (await run("state", "export", ZMQAGENTS_STATE=store)).stdout
    assert (await claim("other", "--release")).status == 1
    assert (await claim("--release")).stdout.endswith("is not claimed\n")
    await cluster.host(Counter, state=store)
    await run("state", "import", "-", text=exported, ZMQAGENTS_STATE=store)
    assert json.loads((await claim("--json")).stdout)["owner"] == "misspelt"


@pytest.mark.real_start
async def test_import_that_waits_for_its_input_is_ended_by_ctrl_c(store: str, tmp_path: Path) -> None:
    async with command("state", "import", "-", "--state", store) as process:
        assert process.stdin is not None
        process.stdin.write(b"".join(b'{"agent": "a/%d", "state": {}}\n' % number for number in range(BATCH_ROWS)))
        await eventually((tmp_path / "states.db").exists)
        process.send_signal(signal.SIGINT)
        assert await asyncio.wait_for(process.wait(), DEADLINE_S) == 130
        assert (await ended(process)).stderr == "interrupted\n"


async def test_export_exits_quietly_on_a_broken_pipe(store: str) -> None:
    lines = "".join(f'{{"agent": "a/{n}", "state": {{"text": "{"x" * 1_000}"}}}}\n' for n in range(1_000))
    done = await run("state", "import", "-", "--state", store, text=lines)
    assert done.status == 0, done.stderr
    shell = f"{sys.executable} -m zmqagents.cli state export --state '{store}' | head -n 1"
    head = await asyncio.to_thread(
        subprocess.run, shell, shell=True, capture_output=True, text=True, check=True, timeout=DEADLINE_S
    )
    assert json.loads(head.stdout)["agent"] == "a/0"
    assert head.stderr == ""
