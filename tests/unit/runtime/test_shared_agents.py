"""Runtimes of one process that share agents by accident get a warning."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually, new_name
from tests.support.mistakes import SHARED_AGENTS, messages_named
from zmqagents.runtime.cluster import process


class Analyst(RoutedAgent):
    def __init__(self):
        super().__init__("Queries one user's database")

    @rpc
    async def on_question(self, message: str, ctx: MessageContext) -> str:
        return message


async def warnings_in(caplog):
    await asyncio.sleep(1)  # of virtual time, for all records to arrive
    return messages_named(caplog, SHARED_AGENTS)


@pytest.mark.parametrize("names", [["", "", ""], ["web", ""], ["", "web"], ["web", "web"]])
async def test_hosts_of_one_type_get_one_warning_with_the_ways_out(wired, caplog, names):
    for name in names:
        await wired.host(Analyst, instance_id=name)
    [warning] = await warnings_in(caplog)
    ways_out = ("drop_in.SingleThreadedAgentRuntime without cluster=", "a key for each user", "instance_id")
    assert all(part in warning for part in ("'analyst'", wired.name, *ways_out))


async def test_type_that_is_registered_after_the_start_counts(wired, caplog):
    _, second = await wired.host(Analyst, instance_id=""), await wired.host(instance_id="")
    assert not await warnings_in(caplog)
    await Analyst.register(second, "analyst", Analyst)
    assert await warnings_in(caplog)


@pytest.mark.parametrize(("keys", "count"), [(["ann", "ann"], 1), (["ann", "bob"], 0)])
async def test_instances_count_only_if_they_have_one_id(wired, caplog, keys, count):
    for key in keys:
        await Analyst().register_instance(await wired.host(instance_id=""), AgentId("analyst", key))
    assert len(await warnings_in(caplog)) == count


@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(lambda: {"instance_id": new_name()}, id="different names"),
        pytest.param(lambda: {"cluster": new_name(), "seeds": []}, id="different clusters"),
        pytest.param(lambda: {"seeds": []}, id="they never meet"),
        pytest.param(lambda: {"placements": {"analyst": "local_first"}}, id="local_first"),
        pytest.param(lambda: {"placements": {"analyst": "round_robin"}}, id="round_robin"),
    ],
)
async def test_deliberate_or_separate_hosts_get_no_warning(wired, caplog, settings):
    for _ in range(2):
        await wired.host(Analyst, **{"instance_id": "", **settings()})
    assert not await warnings_in(caplog)


async def test_caller_and_successor_get_no_warning(wired, caplog):
    first = await wired.host(Analyst, instance_id="")
    caller = await wired.host(instance_id="")
    await first.stop()
    await eventually(lambda: not caller.peers())
    await wired.host(Analyst, instance_id="")
    assert not await warnings_in(caplog)


async def test_forked_child_is_another_process(wired, caplog, monkeypatch):
    await wired.host(Analyst, instance_id="")
    with monkeypatch.context() as patch:
        patch.setattr(process.this_process, "id", -1)
        child = await wired.host(Analyst, instance_id="")
        warnings = await warnings_in(caplog)
        await child.stop()
    assert not warnings
