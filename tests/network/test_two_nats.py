"""Hosts behind two NAT routers, which have nothing in common but forwarders outside."""

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from typing import Any

import psutil
import pytest

from tests.network.namespaces import Lab as Network
from tests.network.namespaces import lab
from tests.network.traffic import Traffic, agents_of, until_path
from tests.support.actors import ask, start
from tests.support.clusters import eventually
from tests.support.effort import soak
from tests.support.forwarders import MODULE, ForwarderProgram, Lab, clean_environment, new_lab
from tests.support.processes import Launch, Program
from tests.support.single_file import BUILD_S
from tests.support.timeouts import DEADLINE_S
from tools.netlab_program.topologies import nat
from zmqagents.keys import forwarder_key, make_key

pytestmark = pytest.mark.network

OUTSIDE = ("out1", "out2")
PORT = 50_051


@dataclass
class Site:
    """Processes of one cluster inside, and forwarders outside, which are all that they know of."""

    net: Network
    launch: Launch
    lab: Lab
    command: tuple[str, ...]
    unpacked: str
    """Where the single file unpacks itself; a killed one leaves that there."""
    scheme: str
    key: str = field(default_factory=make_key)
    forwarders: dict[str, ForwarderProgram] = field(default_factory=dict)

    async def forwarder(self, host: str) -> None:
        """Start the one of that host; always at the same address."""
        key = forwarder_key(self.key, self.lab.name) if self.scheme == "sealed" else self.key
        self.forwarders[self.endpoint(host)] = await self.lab.program(
            command=(*self.net.inside(host), *self.command),
            environment={**clean_environment(), "ZMQAGENTS_CLUSTER_KEY": key, "TMPDIR": self.unpacked},
            bind=f"tcp://{self.net.address(host)}:{PORT}",
        )

    def endpoint(self, host: str) -> str:
        return f"{self.scheme}://{self.net.address(host)}:{PORT}"

    async def actor(self, host: str, **settings: Any) -> Program:
        """One of that name on that host."""
        [actor] = await start(
            self.launch,
            self.lab.name,
            host,
            count=False,
            prefix=self.net.inside(host),
            discovery="none",
            cluster_key=self.key,
            broker_url=",".join(map(self.endpoint, OUTSIDE)),
            **settings,
        )
        return actor


@contextlib.asynccontextmanager
async def new_site(launch: Launch, command: tuple[str, ...] = MODULE, scheme: str = "sealed") -> AsyncIterator[Site]:
    """With both forwarders."""
    with lab(nat()) as net, tempfile.TemporaryDirectory() as unpacked:
        async with new_lab() as forwarders:
            site = Site(net, launch, forwarders, command, unpacked, scheme)
            await asyncio.gather(*map(site.forwarder, OUTSIDE))
            yield site


async def kill(program: ForwarderProgram) -> None:
    """SIGKILL, and return once nothing of it runs; the single file works in a child, which goes with it."""
    workers = psutil.Process(program.pid).children(recursive=True)
    program.kill()
    await eventually(lambda: not any(worker.is_running() for worker in workers))
    await program.exit_code()


@pytest.fixture(params=["package", *soak("binary")])
def command(request: pytest.FixtureRequest) -> tuple[str, ...]:
    """What starts a forwarder."""
    return MODULE if request.param == "package" else (str(request.getfixturevalue("single_file")),)


@pytest.mark.parametrize("scheme", ["sealed", "tcp"])
@pytest.mark.timeout(BUILD_S + DEADLINE_S)
async def test_calls_and_events_are_not_lost_when_each_forwarder_is_killed_in_turn(
    launch: Launch, command: tuple[str, ...], scheme: str
) -> None:
    async with new_site(launch, command, scheme) as site:
        actors = {host: await site.actor(host, **agents_of(host)) for host in ("left1", "right1")}
        async with Traffic(actors).flowing():
            used = await until_path(actors["left1"], "forwarded")
            [other] = set(site.forwarders) - {used}
            await asyncio.sleep(1.0)  # of undisturbed traffic
            await kill(site.forwarders[used])
            await everybody_uses(other, actors)
            await site.forwarder(next(host for host in OUTSIDE if site.endpoint(host) == used))
            await attached_everywhere(actors)
            await kill(site.forwarders[other])
            await everybody_uses(used, actors)
            await asyncio.sleep(1.0)


async def everybody_uses(forwarder: str, actors: Mapping[str, Program]) -> None:
    for actor in actors.values():
        await until_path(actor, "forwarded", by=forwarder)


async def attached_everywhere(actors: Mapping[str, Program]) -> None:
    """Return once every forwarder has every actor."""
    until_s = asyncio.get_running_loop().time() + DEADLINE_S
    for actor in actors.values():
        while missing := await ask(actor, "missing_forwarders"):
            assert asyncio.get_running_loop().time() < until_s, f"{actor} is not attached to {missing}"
            await asyncio.sleep(0.05)


async def test_hosts_behind_one_router_connect_directly_though_they_met_outside(launch: Launch) -> None:
    async with new_site(launch) as site:
        hosts = ("left1", "left2", "right1")
        actors = dict(zip(hosts, await asyncio.gather(*map(site.actor, hosts)), strict=True))
        for name, actor in actors.items():
            await ask(actor, "wait_for_peers", names=[host for host in hosts if host != name])
        until_s = asyncio.get_running_loop().time() + DEADLINE_S
        while (paths := await paths_of(actors["left1"])) not in ACROSS:
            assert asyncio.get_running_loop().time() < until_s, paths
            await asyncio.sleep(0.05)


ACROSS = [{"left2": path, "right1": "forwarded"} for path in ("direct", "accepted")]


async def paths_of(actor: Program) -> dict[str, str]:
    """How the actor reaches each of the others."""
    return {peer["instance_id"]: peer["path"] for peer in await ask(actor, "peers")}
