"""The package's own work never waits for the default executor, which tools may fill."""

import asyncio
import re
import subprocess
import sys
import threading
from contextvars import ContextVar

from tests.support.clusters import within
from tests.support.executors import full_default_executor
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents._platform.threads import in_own_pool

variable = ContextVar("variable")


async def test_work_runs_in_the_callers_context_while_the_default_executor_is_full():
    variable.set("ann")
    async with full_default_executor():
        assert await within(in_own_pool(variable.get)) == "ann"


async def test_burst_gets_a_bounded_number_of_threads():
    release = threading.Event()

    def work():
        release.wait(DEADLINE_S)
        return threading.current_thread()

    burst = asyncio.gather(*(in_own_pool(work) for _ in range(100)))
    await asyncio.sleep(0)  # each has been submitted
    release.set()

    assert len(set(await burst)) <= 32


async def test_threads_end_when_there_is_no_work():
    thread = await in_own_pool(threading.current_thread)

    thread.join(DEADLINE_S)

    assert not thread.is_alive()


def test_server_thread_that_outlives_the_main_thread_can_use_the_pool():
    program = """
import asyncio, threading
from zmqagents._platform.threads import in_own_pool

def serve():
    threading.main_thread().join()
    print(asyncio.run(in_own_pool(str, "served")))

threading.Thread(target=serve).start()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=DEADLINE_S, check=True)
    assert done.stdout.strip() == b"served", done.stderr


def test_package_calls_no_method_of_the_loop_that_uses_the_default_executor():
    """The linter bans ``asyncio.to_thread``, but can't see the methods of a loop."""
    call = re.compile(r"run_in_executor\(\s*None|(?<!socket)\.get(addr|name)info\(")

    assert [path for path in (ROOT / "zmqagents").rglob("*.py") if call.search(path.read_text(encoding="utf-8"))] == []
