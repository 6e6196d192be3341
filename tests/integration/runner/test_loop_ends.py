"""An end of a worker's event loop that nobody has asked for is a crash of the work that was running."""

import asyncio
from contextlib import suppress

import psutil
import pytest
from autogen_core import AgentId, DefaultTopicId

from tests.support.clusters import eventually, within
from zmqagents import JobFailedError, RemoteCallError, ZmqAgentsError
from zmqagents.runtime.administration.messages import dead_letters

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MILL = AgentId("mill", "a")
APP = """
import asyncio, os, sys
from pathlib import Path
from autogen_core import DefaultTopicId, MessageContext, RoutedAgent, default_subscription, message_handler
from zmqagents import step

def count_run(name):
    with open(f"{name}.runs", "a") as runs:
        runs.write("x")
    return len(Path(f"{name}.runs").read_text())

async def leave():
    sys.exit(3)

async def outlast_first_worker():
    if count_run("slow") == 1:
        await asyncio.Event().wait()
    return "done"

@default_subscription
class Mill(RoutedAgent):
    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> str | None:
        if message == "slow":
            return await step("slow", outlast_first_worker)
        if message == "publish":
            return await self.runtime.publish_message("stop", DefaultTopicId(source="b"), durable=True)
        count_run(message)
        if message == "exit":
            await asyncio.gather(leave())
        asyncio.get_running_loop().stop()
        await asyncio.Event().wait()

async def register(runtime):
    await Mill.register(runtime, "mill", lambda: Mill("Ends event loops"))

async def setup(runtime):
    await register(runtime)
    try:
        yield
    finally:
        print("cleaned up", file=sys.stderr)

async def starting_early(runtime):
    await register(runtime)
    await runtime.start()
    if Path("warm").exists():
        await asyncio.Event().wait()
"""


@pytest.fixture
def state(tmp_path):
    return f"sqlite:///{tmp_path}/state.db"


@pytest.fixture
async def caller(cluster, state):
    return await cluster.host(state=state)


@pytest.fixture
def start(run, caller, state):
    async def start_runner(reference="app:setup"):
        runner = run("--state", state, app=APP, reference=reference)
        await runner.ready()
        await within(caller.wait_for_agents("mill"))
        return runner

    return start_runner


def runs(folder, name):
    return len((folder / f"{name}.runs").read_text())


async def dead_letter(caller):
    async def poll():
        while True:
            async for letter in dead_letters(caller._registry.store):
                return letter
            await asyncio.sleep(0.1)

    return await within(poll())


async def test_job_that_awaits_an_exit_fails_at_once(start, caller, tmp_path):
    await start()

    job = await caller.submit("exit", MILL)

    with pytest.raises(RemoteCallError, match="SystemExit: 3"):
        await within(job.result())
    assert ((await job.status()).attempts, runs(tmp_path, "exit")) == (1, 1)


async def test_job_that_stops_the_loop_becomes_a_dead_letter_and_its_neighbour_finishes(start, caller, tmp_path):
    runner = await start()
    neighbour = await caller.submit("slow", AgentId("mill", "b"))
    await eventually((tmp_path / "slow.runs").exists)

    job = await caller.submit("stop", MILL)

    with pytest.raises(JobFailedError, match="3 processes"):
        await within(job.result())
    assert (await job.status()).attempts == runs(tmp_path, "stop")  # over 3 if it has run beside another suspect
    assert await within(neighbour.result()) == "done"
    assert "cleaned up" in runner.log
    assert "MCP" not in runner.log


async def test_reminder_that_stops_the_loop_becomes_a_dead_letter(start, caller, tmp_path):
    await start()

    await caller.remind(MILL, "stop")

    assert "3 processes" in (await dead_letter(caller)).error
    assert runs(tmp_path, "stop") == 3


@pytest.mark.parametrize("publisher", ["caller", "worker"])
async def test_stored_event_that_stops_the_loop_becomes_a_dead_letter(start, caller, tmp_path, publisher):
    await start()

    if publisher == "caller":
        await caller.publish_message("stop", DefaultTopicId(), durable=True)
    else:
        with suppress(ZmqAgentsError):  # the event may end the loop before the response has left
            await caller.send_message("publish", MILL)

    assert "3 processes" in (await dead_letter(caller)).error
    assert runs(tmp_path, "stop") == 3


async def test_job_that_exits_during_each_set_up_becomes_a_dead_letter(start, caller, tmp_path):
    runner = await start("app:starting_early")
    (tmp_path / "warm").touch()
    [pid] = await runner.ready()
    psutil.Process(pid).terminate()
    await runner.logs("restarting worker 1")

    job = await caller.submit("exit", MILL)

    with pytest.raises(JobFailedError, match="3 processes"):
        await within(job.result())
