"""Handshakes with a cluster key that take seconds, through a proxy that delays everything."""

import asyncio
import contextlib

import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.forwarders import new_lab
from tests.support.messages import Text
from tests.support.timeouts import DEADLINE_S
from zmqagents.endpoints import parse_endpoint
from zmqagents.keys import make_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]

KEY = make_key()
SETTINGS = {"cluster_key": KEY, "discovery_timeout_s": DEADLINE_S, "drain_timeout_s": 0.1}
ROUND_TRIP_S = 1.2
DELAYED_S = 4.0  # of each connection: the tests are about its start


@contextlib.asynccontextmanager
async def distant(endpoint):
    """Yields an endpoint that leads to this one."""
    now_s = asyncio.get_running_loop().time
    tasks = []

    async def carry(reader, writer):
        until_s = now_s() + DELAYED_S
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                await asyncio.sleep(ROUND_TRIP_S / 2 if now_s() < until_s else 0)
                writer.write(data)

    async def accept(reader, writer):
        far_reader, far_writer = await asyncio.open_connection(*parse_endpoint(endpoint))
        tasks.extend(map(asyncio.create_task, (carry(reader, far_writer), carry(far_reader, writer))))

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    try:
        yield f"tcp://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def test_process_knows_the_cluster_when_it_has_joined_through_a_distant_seed(cluster):
    worker = await cluster.host(Echo, **SETTINGS)
    async with distant(endpoint_of(worker)) as seed:
        caller = await cluster.host(seeds=[seed], join_timeout_s=5, **SETTINGS)
        assert len(caller.peers()) == 1
        assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")


async def test_process_attaches_to_a_distant_forwarder(cluster):
    async with new_lab() as lab:
        forwarder = await lab.forwarder(cluster=cluster.name, cluster_key=KEY)
        async with distant(forwarder.endpoints[0]) as broker_url:
            await cluster.host(broker_url=broker_url, **SETTINGS)
            await eventually(lambda: forwarder.relay.attached)
