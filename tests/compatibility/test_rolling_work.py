"""A cluster with a key, a store and forwarders goes from the previous release to this code and back, under load.

A client of each version keeps sending calls to persisted agents, jobs with steps and waits, durable events, reminders
and turns. All members advertise a dead end, so only the forwarders connect them.
"""

import asyncio
from collections import Counter
from functools import partial

import pytest
from autogen_core import AgentId

from tests.compatibility.office import clerk, tasks_done
from tests.compatibility.releases import PREVIOUS
from tests.support.clusters import eventually, node_of, within
from tests.support.effort import soak
from tests.support.forwarders import new_lab
from tests.support.ports import free_port
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from tests.support.unreachable import dead_end
from zmqagents import __version__

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(6 * DEADLINE_S)]


class Deployment:
    """Two forwarders, two hosts and two clients, as processes."""

    def __init__(self, start_forwarder, start_member, start_runtime, advertise, store):
        self._endpoints = [f"tcp://127.0.0.1:{free_port()}" for _ in range(2)]
        route = {"broker_url": ",".join(self._endpoints), "advertise": advertise, "seeds": []}
        self._start_forwarder = start_forwarder
        self._start_host = partial(start_member, "office_member", state=store, **route)
        self._start_client = partial(start_member, "office_member", **route)
        self._start_observer = partial(start_runtime, **route)

    async def start(self, source):
        self._forwarders = [await self._start_forwarder(bind=one, source=source) for one in self._endpoints]
        self._hosts = await asyncio.gather(self._start_host(source), self._start_host(source))
        self._clients = [await self._start_client(source, client="old"), await self._start_client(ROOT, client="new")]
        self.observer = await self._start_observer()
        await self.ask_clients("progress")

    async def replace(self, source):
        """Replace the forwarders and the hosts one by one. One host stops gracefully, and the other crashes."""
        for number, endpoint in enumerate(self._endpoints):
            await self._forwarders[number].stop()
            self._forwarders[number] = await self._start_forwarder(bind=endpoint, source=source)
            await eventually(lambda: not node_of(self.observer).missing_forwarders())
            await self.ask_clients("progress")
        for number, end in enumerate([self._hosts[0].stop, self._hosts[1].end]):
            self._hosts[number] = await self._start_host(source)
            await end()
            await self.ask_clients("progress")
        assert {peer.path for peer in self.observer.peers()}.isdisjoint({"direct", "accepted"})

    async def ask_clients(self, command):
        return await asyncio.gather(*(client.ask(command) for client in self._clients))


@pytest.fixture
async def deployment(cluster, cluster_key, start_member, start_runtime, engine_url, tmp_path):
    key_file = tmp_path / "cluster.key"
    key_file.touch(0o600)
    key_file.write_text(cluster_key)
    async with new_lab() as lab:
        lab.name = cluster.name
        start_forwarder = partial(lab.program, "--key-file", str(key_file))
        with dead_end() as address:
            yield Deployment(start_forwarder, start_member, start_runtime, address, engine_url)
            await cluster.close()  # while it can still tell the others


async def reminders_run(runtime, agent, names):
    """The agent's tasks, once it has done each of these."""
    while not set(names) <= set(done := await tasks_done(runtime, agent, len(names))):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return done


@pytest.mark.parametrize("engine_url", ["sqlite", *soak("redis", "postgresql")], indirect=True)
async def test_accepted_work_has_one_effect_through_upgrade_and_rollback(deployment, previous):
    await deployment.start(previous)
    await deployment.replace(ROOT)
    await deployment.ask_clients("wake")
    await deployment.ask_clients("progress")
    await deployment.replace(previous)

    for sent in await deployment.ask_clients("finish"):
        for key, names in sent["tasks"].items():
            for agent in (clerk(key), clerk(f"{key}-called"), AgentId("auditor", key), AgentId("reviewer", key)):
                assert sorted(await within(tasks_done(deployment.observer, agent, len(names)))) == sorted(names), agent
            done = await within(reminders_run(deployment.observer, clerk(f"{key}-reminded"), names))
            # Setting a reminder again, after its host was killed, may deliver it again.
            assert Counter(done) - Counter(names) <= Counter(sent["repeated_reminders"])
        # The versions that have begun and finished each job with waits.
        versions = Counter(map(tuple, sent["versions"]))
        assert versions.keys() >= {(PREVIOUS, __version__), (__version__, PREVIOUS)}
