"""Addresses that come and go under running processes, and hosts that start during an outage."""

import asyncio
import subprocess

import pytest

from tests.network.namespaces import lan
from tests.network.test_lan import KEY, TALLY, Hosts, listening, totals
from tests.support.actors import ask
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.network


def readdress(net, host, *addresses):
    for words in (["flush"], *(["add", f"{address}/24"] for address in addresses)):
        subprocess.run([*net.inside(host), "ip", "address", *words, "dev", "eth0"], check=True, timeout=DEADLINE_S)


async def until(program, command, holds, **arguments):
    async def poll():
        while not holds(await ask(program, command, **arguments)):  # noqa: ASYNC110 - it is another process
            await asyncio.sleep(0.2)

    await asyncio.wait_for(poll(), DEADLINE_S)


async def until_answered(caller):
    await until(caller, "add", lambda said: isinstance(said["answers"]["probe"], list), keys=["probe"], number=1)


@pytest.mark.parametrize(
    "listen", ["all", pytest.param("eth0", marks=pytest.mark.soak), pytest.param("::", marks=pytest.mark.soak)]
)
async def test_processes_follow_their_hosts_into_another_subnet(launch, listen):
    with lan("a", "b") as net:
        hosts = Hosts(net, launch)
        worker = await hosts.start("a", kinds=TALLY, cluster_key=KEY, listen=listen)
        caller = await hosts.start("b", cluster_key=KEY, listen=listen)
        assert await totals(caller, "x") == [1]
        readdress(net, "a")
        await until(worker, "endpoints", lambda endpoints: net.address("a") not in str(endpoints))
        readdress(net, "b", "10.77.0.2")
        readdress(net, "a", "10.77.0.1")
        await until_answered(caller)
        assert await totals(caller, "x") == [2]
        assert listening(net, "a") <= {"10.77.0.1", "127.0.0.1", "*"}
        assert "Traceback" not in worker.stderr


@pytest.mark.soak
async def test_processes_on_one_laptop_keep_talking_when_it_goes_offline(launch):
    with lan("a") as net:
        hosts = Hosts(net, launch)
        await hosts.start("a", kinds=TALLY, cluster_key=KEY)
        caller = await hosts.start("a", "caller", cluster_key=KEY)
        assert await totals(caller, "x") == [1]
        readdress(net, "a")
        await until_answered(caller)
        assert await totals(caller, "x") == [2]


async def test_processes_that_started_during_an_outage_meet_after_it(launch):
    with lan("a", "b") as net:
        for host in "ab":
            readdress(net, host, net.address(host))  # link-local IPv6 would bypass the cut
        net.separate("a", "b")
        hosts = Hosts(net, launch)
        await hosts.start("a", kinds=TALLY, cluster_key=KEY)
        caller = await hosts.start("b", cluster_key=KEY, discovery_timeout_s=3.0)
        assert (await ask(caller, "add", keys=["x"], number=1))["answers"] == {"x": "AgentNotFound"}
        net.join("a", "b")
        await until_answered(caller)
        assert await totals(caller, "x") == [1]
