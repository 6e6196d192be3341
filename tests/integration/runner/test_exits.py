"""``sys.exit()`` in a worker fails only the message that awaits it. The worker drains, and then restarts."""

import asyncio
import contextlib
import shlex
import signal

import psutil
import pytest
from autogen_core import AgentId

from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.devserver.projects import dev_project
from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from zmqagents import RemoteCallError, ZmqAgentRuntime
from zmqagents.conversations import Conversation
from zmqagents.devserver.project import DRAIN_S

pytestmark = [pytest.mark.integration, pytest.mark.slow]

FRAMEWORKS = ["agentchat", "agent_framework", "langgraph", "openai_agents", "pydantic_ai"]
HOSTED = [*((name, "nothing") for name in FRAMEWORKS), ("agentchat", "team"), ("agent_framework", "workflow")]
TOOLS = "from tests.integration.runner.exiting_tools import setup\n"
DRAINS = "because a task has raised SystemExit(3)"
CLERK = AgentId("clerk", "a")
CLERK_APP = """
import asyncio, signal, sys
from pathlib import Path
from autogen_core import MessageContext, RoutedAgent, rpc

async def leave():
    sys.exit(3)

async def recycle():
    while not Path("recycle").exists():
        await asyncio.sleep(0.01)
    Path("recycle").unlink()
    sys.exit(3)

class Clerk(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        if message == "exit":
            await asyncio.gather(leave())
        Path(message).touch()
        while Path(message).exists():
            await asyncio.sleep(0.01)
        return type(asyncio.get_running_loop()).__module__

async def register(runtime):
    await Clerk.register(runtime, "clerk", lambda: Clerk("Works"))
"""
CLEANING_UP = """
async def setup(runtime):
    await register(runtime)
    task = asyncio.create_task(recycle())
    yield
    print("cleaned up", file=sys.stderr)
"""


class Turn:
    """A user's turn that calls a tool, which ends after ``release``."""

    def __init__(self, runtime, folder, user, tool, *, exits=False, submits=False):
        self.log = Log(folder / f"{user}.log")
        chat = Conversation(runtime, tool, user)
        text = plan(user, [call(tool, user=user, exits=exits)])
        self._task = asyncio.create_task(self._submit(chat, text) if submits else chat.send(text))

    @staticmethod
    async def _submit(chat, text):
        turn = await chat.submit(text)
        return await turn.result()

    async def release(self):
        self.log.add("go")
        return await within(self._task)


async def check_exits_fail_only_their_turns(runtime, folder, printed, *, meanwhile=None):
    for agent_type in ("run_async", "run_sync"):
        await within(runtime.wait_for_agents(agent_type))
    ann = Turn(runtime, folder, "ann", "run_async", exits=True, submits=True)
    dan = Turn(runtime, folder, "dan", "run_sync", exits=True)
    bob = Turn(runtime, folder, "bob", "run_sync", submits=True)
    cat = Turn(runtime, folder, "cat", "run_async")
    turns = [ann, bob, cat, dan]
    await eventually(lambda: all(turn.log.lines() for turn in turns))

    with pytest.raises(RemoteCallError, match=r"^(\w+: )*SystemExit: 3"):
        await ann.release()
    await printed(DRAINS)
    with pytest.raises(RemoteCallError, match=r"^(\w+: )*SystemExit: 3"):  # during the drain
        await dan.release()
    if meanwhile is not None:
        await meanwhile()
    assert (await cat.release()).text == "Heard cat <ran>"
    assert (await bob.release()).text == "Heard bob <ran>"
    assert [turn.log.lines() for turn in turns] == [["start", "go"]] * 4


@pytest.mark.parametrize(("framework", "wrapper"), HOSTED)
async def test_tool_that_exits_fails_only_its_own_turn(run, caller, tmp_path, framework, wrapper):
    runner = run(app=TOOLS, FRAMEWORK=framework, WITHIN=wrapper, PYDANTIC_AI_NO_VERSION_CHECK="1")
    await runner.ready()

    await check_exits_fail_only_their_turns(caller, tmp_path, runner.logs)

    await runner.logs("restarting worker 1")
    assert "MCP" not in runner.log


async def test_development_server_drains_for_longer_than_at_a_reload(tmp_path):
    async def outlast_drain_of_reload():
        await asyncio.sleep(5 * DRAIN_S)

    async with dev_project(tmp_path) as project:
        project.environment["FRAMEWORK"] = "agentchat"
        project.write("app.py", TOOLS)
        await project.start()
        await project.printed("ready in")
        [options] = await project.printed(r"other commands join with (.*)\n")
        _, cluster, _, seed, _, state = shlex.split(options)
        runtime = ZmqAgentRuntime(cluster=cluster, seeds=[seed], state=state, discovery="none", listen="loopback")
        async with runtime:

            async def printed(text):
                await eventually(lambda: text in project.output)

            await check_exits_fail_only_their_turns(runtime, project.folder, printed, meanwhile=outlast_drain_of_reload)
        await project.printed(r"restarted \(")
        assert "MCP" not in project.output
        assert "saving a file" not in project.output


@pytest.mark.parametrize("loop", ["asyncio.unix_events", "uvloop"])
async def test_worker_drains_and_cleans_up_on_the_loop_of_its_policy(run, caller, tmp_path, loop):
    pytest.importorskip(loop)
    policy = "import uvloop\nasyncio.set_event_loop_policy(uvloop.EventLoopPolicy())\n" if loop == "uvloop" else ""
    runner = run(app=CLERK_APP + CLEANING_UP + policy)
    await runner.ready()
    await within(caller.wait_for_agents("clerk"))
    slow = asyncio.create_task(caller.send_message("held", CLERK))
    await eventually((tmp_path / "held").exists)

    with pytest.raises(RemoteCallError, match="SystemExit"):
        await within(caller.send_message("exit", AgentId("clerk", "b")))
    await runner.logs(DRAINS)
    (tmp_path / "held").unlink()

    assert await within(slow) == loop
    await runner.logs("restarting worker 1")
    assert "cleaned up" in runner.log
    assert "in leave\n    sys.exit(3)" in runner.log


async def test_worker_keeps_the_loop_that_nest_asyncio_has_used_on_import(run, caller, tmp_path):
    pytest.importorskip("nest_asyncio2")
    app = """
import nest_asyncio2
nest_asyncio2.apply()

async def connect():
    return asyncio.get_running_loop()

CONNECTED_ON = asyncio.run(connect())

async def setup(runtime):
    assert asyncio.get_running_loop() is CONNECTED_ON
    await register(runtime)
"""
    runner = run(app=CLERK_APP + app)
    await runner.ready()
    await within(caller.wait_for_agents("clerk"))
    slow = asyncio.create_task(caller.send_message("held", CLERK))
    await eventually((tmp_path / "held").exists)

    with pytest.raises(RemoteCallError, match="SystemExit"):
        await within(caller.send_message("exit", AgentId("clerk", "b")))
    (tmp_path / "held").unlink()

    assert await within(slow) == "asyncio.unix_events"
    await runner.logs("restarting worker 1")


async def test_worker_starts_if_nest_asyncio_closes_its_loops(run):
    pytest.importorskip("nest_asyncio2")
    app = "import nest_asyncio2\nnest_asyncio2.apply(run_close_loop=True)\nsetup = register\n"
    runner = run(app=CLERK_APP + app)
    await runner.ready()

    runner.process.send_signal(signal.SIGTERM)

    assert await runner.exit_status() == 0


async def test_worker_with_nest_asyncio_stops_although_a_task_ignores_cancellation(run):
    pytest.importorskip("nest_asyncio2")
    app = """
import contextlib, nest_asyncio2
nest_asyncio2.apply()

async def poll():
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(0.01)

async def setup(runtime):
    task = asyncio.create_task(poll())
    await register(runtime)
"""
    runner = run("--drain", "1", app=CLERK_APP + app)
    await runner.ready()

    runner.process.send_signal(signal.SIGTERM)

    assert await runner.exit_status() == 0


async def test_job_that_outlasts_the_drain_after_an_exit_uses_no_attempt(run, caller, tmp_path):
    runner = run("--drain", "0.1", app=CLERK_APP + CLEANING_UP)
    await runner.ready()
    await within(caller.wait_for_agents("clerk"))
    job = await caller.submit("held", CLERK)
    await eventually((tmp_path / "held").exists)

    (tmp_path / "recycle").touch()
    await runner.logs("is ready as", times=2)
    await within(caller.wait_for_agents("clerk"))

    status = await job.status()
    assert status.attempts <= 1
    assert status.last_error is None


@pytest.mark.parametrize("then", ["pass", "await asyncio.Event().wait()"])
async def test_exit_before_the_worker_has_joined_fails_its_start(run, then):
    runner = run(app=f"{CLERK_APP}\nasync def setup(runtime):\n    task = asyncio.create_task(leave())\n    {then}")

    assert await runner.exit_status() == 1
    assert "failed to start" in runner.log
    assert "SystemExit: 3" in runner.log


async def test_exit_before_the_worker_has_reported_ready_fails_its_start(run):
    setup = """
async def setup(runtime):
    await runtime.start()
    task = asyncio.create_task(leave())
"""
    runner = run(app=CLERK_APP + setup, ZMQAGENTS_STATE="memory")  # a check of the store would delay the report

    await runner.logs("SystemExit: 3")

    assert "is ready" not in runner.log
    assert await runner.exit_status() == 1


async def test_exit_in_a_task_group_of_setup_blames_no_mcp_client(run, tmp_path):
    setup = """
async def setup(runtime):
    async with asyncio.TaskGroup() as group:
        group.create_task(recycle())
        yield
"""
    runner = run(app=CLERK_APP + setup)
    await runner.ready()

    (tmp_path / "recycle").touch()

    await runner.logs("restarting worker 1")
    assert "SystemExit: 3" in runner.log
    assert "MCP" not in runner.log


async def test_second_interrupt_ends_the_drain_after_an_exit(run, caller, tmp_path):
    runner = run("--drain", str(NEVER_S), app=CLERK_APP + CLEANING_UP)
    [pid] = await runner.ready()
    await within(caller.wait_for_agents("clerk"))
    await caller.submit("held", CLERK)
    await eventually((tmp_path / "held").exists)
    (tmp_path / "recycle").touch()
    await runner.logs(DRAINS)
    worker = psutil.Process(pid)

    def has_ended():
        with contextlib.suppress(psutil.NoSuchProcess):
            worker.send_signal(signal.SIGINT)
        return "restarting worker 1" in runner.log

    await eventually(has_ended)
