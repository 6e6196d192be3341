"""``zmqagents run --reload stop-first`` with real worker processes and signals."""

import asyncio
import signal

import pytest
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.integration.runner.runners import APP
from tests.support.clusters import within

pytestmark = pytest.mark.integration

CLERK = AgentId("clerk", "a")
STOP_FIRST = "--reload", "stop-first"
BROKEN = "import missing_dependency\n"

# A lock stands for the memory. Like a model's server, a child holds it too, and outlives the worker.
ONLY_ONCE = f"""
import fcntl, pathlib, subprocess, sys, time

memory = open("memory", "w")
fcntl.flock(memory, fcntl.LOCK_EX | fcntl.LOCK_NB)
child = subprocess.Popen(["sleep", "300"], pass_fds=[memory.fileno()])
print("loads the model", file=sys.stderr)
while pathlib.Path("loading").exists():
    time.sleep(0.01)
{APP}"""


async def in_the_gap(run, tmp_path):
    """Return a runner whose successor loads its model until the file ``loading`` is deleted."""
    runner = run(*STOP_FIRST, app=ONLY_ONCE)
    await runner.ready()
    (tmp_path / "loading").touch()
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("loads the model", times=2)
    return runner


async def test_model_that_fits_only_once_is_replaced_for_each_sighup(run, caller, tmp_path):
    runner = await in_the_gap(run, tmp_path)
    assert [(await runner.probe(path))[0] for path in ("/readyz", "/healthz")] == [503, 200]
    assert len(list(tmp_path.glob("cleaned-*"))) == 1
    runner.process.send_signal(signal.SIGHUP)
    (tmp_path / "loading").unlink()
    await runner.logs("reload complete", times=2)
    assert {(await within(caller.send_message("", CLERK)))["pid"]} == await runner.ready()
    assert runner.log.count("loads the model") == 3
    assert "WARNING" not in runner.log
    assert "restarting" not in runner.log


@pytest.mark.slow
async def test_calls_outlast_a_gap_in_which_a_mistyped_name_fails(run, caller, tmp_path):
    runner = run(*STOP_FIRST, "--state", f"sqlite:///{tmp_path}/state.db", app=ONLY_ONCE)
    await runner.ready()

    async def count(key):
        total = 0
        while "reload complete" not in runner.log:
            total += 1
            assert await caller.send_message(1, AgentId("clerk", key)) == total

    counting = asyncio.gather(*map(count, "bcde"))
    await within(caller.send_message(1, CLERK))
    (tmp_path / "loading").touch()
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("loads the model", times=2)
    waiting = asyncio.create_task(caller.send_message(1, CLERK))
    with pytest.raises(UndeliverableException):
        await within(caller.send_message(1, AgentId("clrek", "a")))
    (tmp_path / "loading").unlink()
    assert await within(waiting) == 2
    await within(counting)


async def test_sigterm_during_the_gap_ends_the_runner_cleanly(run, tmp_path):
    runner = await in_the_gap(run, tmp_path)
    runner.process.terminate()
    assert await runner.exit_status() == 0
    assert runner.log.count("loads the model") == 2


async def test_broken_code_costs_one_of_several_workers_until_it_is_mended(run, caller, tmp_path):
    runner = run(*STOP_FIRST, "--workers", "2", INSTANCE_ID="shop")
    old = await runner.ready()
    (tmp_path / "app.py").write_text(BROKEN)
    for times in (1, 2):
        runner.process.send_signal(signal.SIGHUP)
        await runner.logs("reload aborted with 0 of 2", times)
    assert runner.log.count("draining worker") == 1
    assert (await within(caller.send_message("", CLERK)))["pid"] in old

    (tmp_path / "app.py").write_text(APP)
    assert len(await runner.ready() & old) == 1  # without a signal
    runner.process.send_signal(signal.SIGHUP)
    while "reload complete" not in runner.log:
        assert 1 <= len((await runner.probe())[1]) <= 2
        await asyncio.sleep(0.1)
    assert [worker["id"] for worker in await runner.until(200) if worker["pid"] not in old] == ["shop-1", "shop-2"]


async def test_broken_link_to_a_release_stops_no_worker(run, tmp_path):
    (tmp_path / "v1").mkdir()
    (tmp_path / "v1/app.py").write_text(APP)
    current = tmp_path / "current"
    current.symlink_to("v1")
    runner = run(*STOP_FIRST, popen={"cwd": current}, PWD=str(current))
    old = await runner.ready()
    current.unlink()
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload aborted")
    assert await runner.ready() == old
