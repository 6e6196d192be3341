"""C# processes find each other by mDNS, in networks that have no Python process."""

import asyncio
import subprocess
import sys

import pytest

from tests.dotnet.programs import ACTOR, MARKS, RUNTIMES, actors, built, shared
from tests.network.namespaces import lan
from tests.support.clusters import new_name, within
from tests.support.processes import ROOT
from zmqagents.keys import make_key

pytestmark = [*MARKS, pytest.mark.network]


@pytest.fixture
def net():
    with lan("a", "b") as made:
        yield made


@pytest.fixture
async def start_on(net, runtime, tmp_path_factory):
    """``await start_on(host, **settings)`` starts a C# process there. It finds others only by mDNS."""
    command, name = built(ACTOR, shared(tmp_path_factory), runtime), new_name()
    async with actors([*net.inside("a"), *command]) as on_a, actors([*net.inside("b"), *command]) as on_b:
        yield lambda host, **given: {"a": on_a, "b": on_b}[host](**{"cluster": name, "discovery": "mdns", **given})


async def records_seen_from(net, host, *arguments):
    command = [*net.inside(host), sys.executable, "-m", "tests.dotnet.noise", net.address(host), *arguments]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    records, _ = await within(process.communicate())
    assert process.returncode == 0
    return records


@pytest.mark.parametrize("runtime", RUNTIMES)
async def test_processes_of_one_host_find_each_other_without_settings(start_on):
    first = await start_on("a", type="first")
    second = await start_on("a", type="second")
    assert await second.ask("call", agent="first/a", content="ask second hi") == {"content": "hi"}
    assert first.stderr == second.stderr == ""


async def test_key_is_all_that_processes_on_a_lan_need(start_on):
    key = make_key()
    await start_on("a", type="sharp", cluster_key=key, listen="all")
    caller = await start_on("b", cluster_key=key, listen="none")  # which nobody can find
    assert await caller.ask("call", agent="sharp/a", content="hi") == {"content": "hi"}


async def test_process_on_loopback_does_not_answer_the_lan(net, start_on):
    await start_on("a", cluster="hidden")
    # This one joins the multicast group on the LAN, so that the kernel passes queries to the first one too.
    await start_on("a", cluster="open", cluster_key=make_key(), listen="all")
    records = await records_seen_from(net, "b")
    assert b"cluster=open" in records
    assert b"cluster=hidden" not in records


async def test_process_keeps_working_after_damaged_queries_and_responses(net, start_on):
    settings = {"cluster": "noisy", "cluster_key": make_key(), "listen": "all"}
    host = await start_on("a", type="sharp", **settings)
    assert host.endpoint.removeprefix("tcp://").encode() in await records_seen_from(net, "b", "noisy")
    caller = await start_on("b", **settings)
    assert await caller.ask("call", agent="sharp/a", content="hi") == {"content": "hi"}
