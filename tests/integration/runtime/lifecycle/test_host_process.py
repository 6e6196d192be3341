"""A runtime inside a host application, with that application's child processes and patches."""

import asyncio
import contextlib
import json
import os
import signal
import stat
import subprocess
import sys

import psutil
import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.support.ports import free_port
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents.state import open_store

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

POOLED = AgentId("pooled", "a")


async def pooled(cluster, launch, **settings):
    caller = await cluster.host()
    worker = await launch("pooled", cluster=cluster.name, seeds=cluster.endpoints(), **settings)
    await worker.report("started")
    return caller, worker


async def test_terminating_a_child_ends_the_child_and_not_the_worker(cluster, launch):
    caller, worker = await pooled(cluster, launch)
    assert await within(caller.send_message("pool", POOLED)) == 7
    for _ in range(5):
        assert await within(caller.send_message("terminate", POOLED)) == -signal.SIGTERM
    assert "leaving" not in worker.stderr
    await worker.stop()


async def test_forked_child_inherits_only_the_sockets_and_locks_of_the_application(cluster, launch, tmp_path):
    metrics = f"127.0.0.1:{free_port()}"
    caller, worker = await pooled(cluster, launch, state=f"sqlite://{tmp_path}/a.db", metrics=metrics)
    own_port = await within(caller.send_message("linger", POOLED))
    reported = await worker.report("child")
    child = psutil.Process(reported["pid"])
    try:
        assert (reported["port"], reported["blocking"]) == (own_port, True)
        assert [one.laddr.port for one in child.net_connections("inet")] == [own_port]
        assert not [file for file in child.open_files() if file.path.endswith("-lock")]
        assert await within(caller.send_message("pool", POOLED)) == 7
        worker.kill()
        await eventually(lambda: not caller.peers())
    finally:
        with contextlib.suppress(psutil.NoSuchProcess):
            child.kill()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("server", ["redis_server", "postgresql_server"])
async def test_forked_child_loses_the_connection_to_the_store(request, server):
    store = open_store(request.getfixturevalue(server).fresh_url())
    before = {one.fd for one in psutil.Process().net_connections("all")}
    try:
        await store.open()
        [connection] = {one.fd for one in psutil.Process().net_connections("all")} - before
        if (pid := os.fork()) == 0:
            os._exit(stat.S_ISSOCK(os.fstat(connection).st_mode))
        assert await asyncio.to_thread(os.waitpid, pid, 0) == (pid, 0)
    finally:
        await store.close()


@pytest.fixture(scope="module")
def patched():
    command = [sys.executable, "-m", "tests.integration.programs.patched"]
    lines = subprocess.check_output(command, cwd=ROOT, timeout=DEADLINE_S).splitlines()
    return {report["what"]: report["value"] for report in map(json.loads, lines)}


def test_agent_cluster_works_without_pytest(patched):
    assert patched["plain"] == "hello"


def test_own_patches_of_autogen_stay_in_effect(patched):
    assert patched["autogen"] == ["own fallback", "own serializer"]


def test_each_handler_has_its_own_sentry_scope(patched):
    assert patched["sentry"] == ["ada", None, "bob", None, None]


def test_calls_from_a_nested_event_loop_are_answered(patched):
    assert patched["nested"] == "0123456789"


GREEN = """
from gevent import monkey
monkey.patch_all()
import asyncio, sys
from zmqagents import ZmqAgentRuntime

async def main():
    await ZmqAgentRuntime(discovery="none").start()

asyncio.run(main())
"""


@pytest.mark.skipif(sys.platform != "linux", reason="gevent is installed only there")
def test_start_is_refused_by_name_under_gevent():
    command = [sys.executable, "-c", GREEN]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert "ConfigError: zmqagents needs native threads, but gevent" in ended.stderr
