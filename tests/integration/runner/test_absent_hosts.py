"""Real workers that are killed, stopped and reloaded, as callers and commands see them."""

import asyncio
import os
import re
import signal

import pytest
from autogen_core import AgentId, TopicId
from autogen_core.exceptions import UndeliverableException

from tests.support import commands
from tests.support.clusters import eventually, within
from zmqagents import BlockingClient
from zmqagents.runtime.calls import patience
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration

INDEX = TopicId("index", "default")
APP = """
from autogen_core import MessageContext, RoutedAgent, rpc, type_subscription

@type_subscription("index")
class Shard(RoutedAgent):
    @rpc
    async def on_search(self, message: str, ctx: MessageContext) -> str:
        return self.id.type

async def setup(runtime):
    await Shard.register(runtime, {name!r}, lambda: Shard("Searches"))
"""


def shard(name):
    return AgentId(name, "default")


async def box(run, caller, name):
    runner = run("--workers", "1", app=APP.format(name=name), INSTANCE_ID=name)
    [runner.worker] = await runner.ready()  # the next runner takes over its log
    await caller.wait_for_agents(name)
    return runner


async def switch_off(runner, caller):
    peers = len(caller.peers())
    runner.process.send_signal(signal.SIGSTOP)  # or it would restart its worker
    os.kill(runner.worker, signal.SIGKILL)
    runner.process.kill()
    await eventually(lambda: len(caller.peers()) < peers)


async def test_newcomers_name_the_machines_that_are_off(run, cluster, caller):
    _, garage, attic = [await box(run, caller, name) for name in ("gpu", "garage", "attic")]
    await switch_off(garage, caller)
    attic.process.terminate()
    await eventually(lambda: len(caller.peers()) == 1)
    seed = cluster.endpoints()[0]

    client = BlockingClient(cluster=cluster.name, discovery="none", seeds=[seed])
    try:
        results = await asyncio.to_thread(client.ask_all, "tea", INDEX)
    finally:
        await asyncio.to_thread(client.close)
    assert results.pop(shard("gpu")) == "gpu"
    assert {agent.type: str(error).rpartition(" ")[2] for agent, error in results.items()} == {
        "garage": "died.",
        "attic": "left.",
    }
    assert all(isinstance(error, UndeliverableException) for error in results.values())

    target = ["--cluster", cluster.name, "--seed", seed, "--discovery", "none"]
    for command in ("peers", "top", "doctor"):
        ended = await commands.run(command, *target)
        assert re.search(r"garage-1 hosted garage until [^,]+, and died", ended.stdout + ended.stderr)
        assert re.search(r"attic-1 hosted attic until [^,]+, and left", ended.stdout + ended.stderr)
    absent = (await commands.run("peers", "--json", *target)).document["absent"]
    assert [(host["agent_types"], host["fate"]) for host in absent] == [(["attic"], "left"), (["garage"], "died")]
    called = await commands.run("call", "garage/default", '"tea"', "--message-type", "str", "--wait", "1", *target)
    assert re.search(r"waited 1 s\. garage-1 \(\w+\) hosted it until [^,]+, and died", called.stderr)


async def test_call_outlasts_the_restart_of_its_only_worker(run, cluster, caller, monkeypatch):
    short_s = 0.01
    monkeypatch.setattr(patience, "DISCOVERY_TIMEOUT_S", short_s)  # so that it counts as the default
    gpu = await box(run, caller, "gpu")
    laptop = await cluster.host(discovery_timeout_s=short_s)
    await switch_off(gpu, laptop)
    call = asyncio.create_task(laptop.send_message("tea", shard("gpu")))
    await box(run, caller, "gpu")
    assert await within(call) == "gpu"


async def test_reload_that_renames_a_type_leaves_nobody_absent(run, caller, tmp_path):
    runner = await box(run, caller, "old")
    (tmp_path / "app.py").write_text(APP.format(name="renamed"))
    runner.process.send_signal(signal.SIGHUP)
    await runner.logs("reload complete")
    await eventually(lambda: [peer.agent_types for peer in caller.peers()] == [("renamed",)])
    assert await internals_of(caller).absent_hosts() == []
    assert await caller.ask_all("tea", INDEX) == {shard("renamed"): "renamed"}
