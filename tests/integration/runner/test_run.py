"""``zmqagents run`` with real worker processes, signals and faults."""

import asyncio
import contextlib
import ctypes
import os
import re
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
import redis
from autogen_core import AgentId

from tests.integration.programs.served import Freeze, Hold
from tests.integration.runner.runners import APP
from tests.support.clusters import eventually, within
from tests.support.databases import RedisServer, running
from tests.support.effort import soak
from tests.support.forwarders import clean_environment
from zmqagents import PeerLost

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[3]
CLERK = AgentId("clerk", "a")
BROKEN = "import missing_dependency\n"


async def busy(caller, message):
    call = asyncio.create_task(caller.send_message(message, CLERK))
    await eventually(Path(message.path).exists)
    return call


def is_gone(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def become_subreaper():
    """Inherit orphans, as PID 1 does."""
    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER


def adjacent_free_ports():
    while True:
        with socket.create_server(("127.0.0.1", 0)) as first, contextlib.suppress(OSError):
            port = first.getsockname()[1]
            socket.create_server(("127.0.0.1", port + 1)).close()
            return port


async def test_reload_replaces_workers_without_failing_a_call_and_stops_at_broken_code(run, caller, tmp_path):
    runner = run("--workers", "2", INSTANCE_ID="shop")
    old = await runner.ready()
    await caller.wait_for_agents("clerk", 2)
    assert [peer.instance_id for peer in caller.peers()] == ["shop-1", "shop-2"]

    (tmp_path / "app.py").write_text(BROKEN)
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload aborted with 0 of 2")
    assert await runner.ready() == old
    assert runner.log.count("ModuleNotFoundError") == 1

    (tmp_path / "app.py").write_text(APP)
    holder = (await caller.send_message("", CLERK))["pid"]
    slow = await busy(caller, Hold(str(tmp_path / "held")))
    runner.process.send_signal(signal.SIGHUP)
    rounds = 0
    while "reload complete" not in runner.log:
        rounds += 1
        for key in "bcde":
            assert await within(caller.send_message(1, AgentId("clerk", key))) == rounds
        status, workers = await runner.probe()
        assert (status, len(workers) <= 3) == (200, True)
        if any((worker["pid"], worker["state"]) == (holder, "stopping") for worker in workers):
            (tmp_path / "held").unlink(missing_ok=True)
        await asyncio.sleep(0.1)
    assert await slow == holder
    assert len(await runner.ready() - old) == 2


async def test_killed_worker_is_restarted_with_backoff_and_its_state(run, caller, tmp_path):
    runner = run(
        "--runtime", "app:heavy_runtime", "--state", f"sqlite:///{tmp_path}/state.db", ZMQAGENTS_STATE="memory"
    )
    [pid] = await runner.ready()
    assert await caller.send_message("", CLERK) == {"pid": pid, "drain_s": 60, "weight": 300}
    await caller.send_message(3, CLERK)
    (tmp_path / "app.py").write_text(BROKEN)
    os.kill(pid, signal.SIGKILL)
    await runner.logs("restarting worker 1", times=3)
    assert (await runner.probe())[0] == 503
    (tmp_path / "app.py").write_text(APP)
    await runner.ready()
    assert await caller.send_message(4, CLERK) == 7
    assert re.findall(r"restarting worker 1 in (\S+) s", runner.log)[:3] == ["0.5", "1", "2"]
    assert (runner.log.count("killed by SIGKILL"), runner.log.count("ModuleNotFoundError")) == (1, 1)


@pytest.mark.parametrize("sender", ["systemd", *soak("terminal")])
async def test_signal_drains_and_then_cleans_up(run, caller, tmp_path, sender):
    runner = run(ZMQAGENTS_DRAIN_TIMEOUT_S="90.5")
    [pid] = await runner.ready()
    assert (await caller.send_message("", CLERK))["drain_s"] == 90.5
    slow = await busy(caller, Hold(str(tmp_path / "held")))
    os.killpg(runner.process.pid, signal.SIGINT if sender == "terminal" else signal.SIGTERM)
    await runner.until(503)
    if sender == "systemd":  # signals every process of the service
        os.kill(pid, signal.SIGTERM)
    assert (await runner.probe("/healthz"))[0] == 200
    assert not (tmp_path / f"cleaned-{pid}").exists()
    (tmp_path / "held").unlink()
    assert await within(slow) == pid
    assert await runner.exit_status() == 0
    assert (tmp_path / f"cleaned-{pid}").exists()
    assert "Traceback" not in runner.log


@pytest.mark.parametrize("how", ["kill", *soak("second signal", "drain time")])
async def test_frozen_worker_and_its_child_end_with_the_runner(run, caller, tmp_path, how):
    runner = run("--drain", "0" if how == "drain time" else "600")
    await runner.ready()
    call = await busy(caller, Freeze(str(tmp_path / "frozen")))
    descendants = psutil.Process(runner.process.pid).children(recursive=True)
    assert len(descendants) == 2
    if how == "drain time":
        assert (await runner.until(503, "/healthz"))[0]["state"] == "unresponsive"
    runner.process.send_signal(signal.SIGKILL if how == "kill" else signal.SIGTERM)
    if how == "second signal":
        await eventually(lambda: runner.process.terminate() or is_gone(descendants[0]))
    assert await runner.exit_status() != 0
    await eventually(lambda: all(map(is_gone, descendants)))
    with pytest.raises(PeerLost):
        await within(call)


@pytest.mark.parametrize("has_pwd", [True, False], ids=["from a shell", "from systemd"])
async def test_reload_follows_the_link_to_a_new_release_and_keeps_the_store(run, caller, tmp_path, has_pwd):
    for release in ("v1", "v2"):
        (tmp_path / release).mkdir()
        (tmp_path / release / "app.py").write_text(f"{APP}import sys; print('runs {release}', file=sys.stderr)")
    current = tmp_path / "current"
    current.symlink_to("v1")
    runner = run(popen={"cwd": current}, PWD=str(current) if has_pwd else "", ZMQAGENTS_STATE="sqlite:state.db")
    await runner.ready()
    await caller.send_message(3, CLERK)
    current.unlink()
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload aborted")
    current.symlink_to("v2")
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload complete")
    assert re.findall(r"runs (v\d)", runner.log) == ["v1", "v2"]
    assert psutil.Process(*await runner.ready()).cwd() == str(tmp_path / "v2")
    assert await caller.send_message(4, CLERK) == 7


async def test_blocked_worker_is_replaced_after_the_stall_timeout(run, caller, tmp_path):
    runner = run("--stall-timeout", "1")
    await runner.ready()
    call = await busy(caller, Freeze(str(tmp_path / "frozen")))
    with pytest.raises(PeerLost):
        await within(call)
    await runner.logs("event loop blocked for 1 s (--stall-timeout); killing it")
    await runner.logs("is ready as", times=2)
    assert await within(caller.send_message(1, CLERK)) == 1
    assert "was killed by SIGKILL\n" in runner.log  # the runner has sent it, so memory is not to blame


async def test_sigkill_from_elsewhere_names_memory_and_the_last_size(run):
    runner = run(app=APP + "ballast = b'x' * (200 << 20)")
    [pid] = await runner.ready()
    os.kill(pid, signal.SIGKILL)
    await runner.logs("restarting worker 1")
    said = rf"\(pid {pid}\) was killed by SIGKILL.* probably ran out of memory \(it last used (\d+) MiB\)"
    assert 200 < int(re.search(said, runner.log)[1]) < 400


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has subreapers")
async def test_runner_reaps_the_orphans_that_it_inherits(run):
    app = APP + "import os; os.system('for i in 1 2 3; do sleep 0.2 & done')"
    runner = run(app=app, popen={"preexec_fn": become_subreaper})
    workers = await runner.ready()
    await eventually(lambda: {child.pid for child in psutil.Process(runner.process.pid).children()} == workers)
    runner.process.terminate()
    assert await runner.exit_status() == 0


async def test_import_error_is_shown_once_from_the_applications_frame(run):
    runner = run("--workers", "3", app=BROKEN)
    assert await runner.exit_status() == 1
    assert runner.log.count("No module named 'missing_dependency'") == 1
    assert re.findall(r'File ".*/(.*)"', runner.log) == ["app.py"]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("reference", "app", "status", "message"),
    [
        ("app.py", APP, 2, "write MODULE:FUNCTION"),
        ("ap:setup", APP, 1, "no module 'ap'"),
        ("app:setup", "", 1, "has no function 'setup'"),
        ("app:setup", "def (", 1, "SyntaxError"),
        ("app:setup", "def setup(runtime): pass", 1, "must be a coroutine function"),
        ("app:setup", "async def setup(runtime): 1 / 0", 1, "ZeroDivisionError"),
        ("app:setup", "import os; os._exit(3)", 1, "exited with status 3 while starting"),
    ],
)
async def test_failed_start_is_explained(run, reference, app, status, message):
    runner = run("--workers", "2", reference=reference, app=app)
    assert await runner.exit_status() == status
    assert runner.log.count(message) == 1


async def test_programs_of_the_guides_work_together(run, cluster):
    app, script = (
        re.search(r"\.py`:\n\n```python\n(.*?)```", (ROOT / f"docs/{page}.md").read_text(), re.DOTALL)[1]
        for page in ("workers", "calls")
    )
    await run(app=app).ready()
    own = {"ZMQAGENTS_CLUSTER": cluster.name, "ZMQAGENTS_DISCOVERY": "none", "ZMQAGENTS_SEEDS": cluster.endpoints()[0]}
    command = [sys.executable, "-c", script]
    assert await asyncio.to_thread(subprocess.check_output, command, env=clean_environment() | own) == b"HELLO\n"


async def test_start_that_hangs_times_out(run):
    runner = run("--start-timeout", "1", app="import time; time.sleep(300)")
    assert await runner.exit_status() == 1
    assert "not ready within 1 s" in runner.log


async def test_readiness_follows_whether_the_store_is_writable(run):
    with running(RedisServer()) as server, redis.Redis(unix_socket_path=f"{server.folder}/socket") as admin:
        runner = run(ZMQAGENTS_STATE=server.fresh_url())
        pids = await runner.ready()
        admin.config_set("maxmemory", 1)
        assert (await runner.until(503))[0]["problems"] == ["the store is not writable"]
        assert (await runner.probe("/healthz"))[0] == 200
        admin.config_set("maxmemory", 0)
        assert await runner.ready() == pids


@pytest.mark.soak
async def test_fixed_port_is_served_again_after_a_reload(run, cluster):
    port = adjacent_free_ports()
    runner = run(ZMQAGENTS_PORT=str(port))
    old = await runner.ready()
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload complete")
    newcomer = await cluster.host(seeds=[f"tcp://127.0.0.1:{port}"])
    assert {(await newcomer.send_message("", CLERK))["pid"]} == await runner.ready() != old


COLLECTOR = """
import asyncio, gc, sys

async def report():
    print(f"threshold {{gc.get_threshold()[0]}}, callbacks {{gc.callbacks}}", file=sys.stderr)

async def setup(runtime):
    {settings}
    runtime.report = asyncio.create_task(report())
"""


@pytest.mark.parametrize(("settings", "threshold"), [("pass", 5_000), ("gc.set_threshold(900)", 900)])
async def test_worker_only_sets_a_collector_threshold_unless_its_application_has_one(run, settings, threshold):
    runner = run("--workers", "1", app=COLLECTOR.format(settings=settings))
    await runner.logs("callbacks")
    assert f"threshold {threshold}, callbacks []" in runner.log


CYCLES = """
import asyncio, gc, os

class Cycle:
    def __init__(self, name):
        self.line, self.itself = f"freed {name}\\n".encode(), self

    def __del__(self, write=os.write):
        write(2, self.line)

lasting, temporary = Cycle("at the exit"), Cycle("from the import")
del temporary

async def drop(imported):
    Cycle("from later")
    gc.collect()
    os.write(2, f"imports are frozen: {not any(one is imported for one in gc.get_objects())}\\n".encode())

async def setup(runtime):
    import wave
    Cycle("from the set-up")
    runtime.dropping = asyncio.create_task(drop(wave.Error))
"""


@pytest.mark.real_start
async def test_worker_freezes_its_imports_and_still_collects_the_applications_garbage(run):
    runner = run("--workers", "1", app=CYCLES)
    await runner.ready()
    await runner.logs("imports are frozen: True")
    assert "freed from the import" in runner.log
    assert "freed from the set-up" in runner.log
    assert "freed from later" in runner.log
    runner.process.terminate()
    await runner.logs("freed at the exit")
