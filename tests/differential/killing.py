"""Runs a sample of the patterns on a worker process that is killed with SIGKILL, and replaced.

A test module calls ``compare_killed`` once with its ``patterns``, so that the worker imports the framework once.
"""

import asyncio

from tests.differential.harness import assert_same, converse, run_unhosted
from tests.differential.probe import Probe
from tests.integration.conversations.conformance.script import Log
from tests.support import effort
from tests.support.clusters import eventually, new_cluster, within
from tests.support.processes import programs
from zmqagents.conversations import Conversation


async def compare_killed(patterns, folder):
    """Each pattern with ``is_killed`` is killed after its middle call, and with ``--all`` also after its last."""
    sample = [pattern for pattern in patterns if pattern.is_killed]
    assert sample, "no pattern has is_killed=True"
    async with programs() as launch:
        forker = await launch("differential_hosts", module=sample[0].build.__module__)
        for pattern in sample:
            expected = await run_unhosted(pattern)
            middle, last = (len(expected.calls) + 1) // 2, len(expected.calls)
            for count in {middle, last} if effort.thorough else {middle}:
                (own := folder / f"{pattern}-{count}").mkdir()
                run = await _run_killed(forker, pattern, count, own)
                assert_same(pattern, expected, run, Log(own / "log").lines())


async def _run_killed(forker, pattern, count, folder):
    async with new_cluster() as cluster:
        caller = await cluster.host(drain_timeout_s=0.1)
        settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        settings["state"] = f"sqlite:///{folder}/state.db"
        command = {"settings": settings, "name": str(pattern), "folder": str(folder)}
        pid = await forker.ask("fork", **command, lose_after=count)
        await within(caller.wait_for_agents(str(pattern)))
        chat = Conversation(caller, str(pattern), "ann")
        task = asyncio.create_task(converse(chat, pattern, "submit", f"{pattern}, killed after call {count}"))
        try:
            await eventually(lambda: task.done() or not caller.peers())
            assert not task.done(), f"{pattern} was not killed: {task.result().errors}\n{forker.stderr}"
            await forker.ask("kill", pid=pid)
            pid = await forker.ask("fork", **command, lose_after=None)
            run = await task
        finally:
            task.cancel()
            await forker.ask("kill", pid=pid)
    run.calls = Probe(file=folder / "calls").calls
    return run
