"""C# processes on a link with a long round trip and pauses."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import pytest
import zmq
import zmq.asyncio

from tests.dotnet.programs import MARKS, StartActor
from tests.support.agents import Patient, agent
from tests.support.clusters import Cluster, activated, new_name, within
from tests.support.forwarders import new_lab
from tests.support.lines import CHUNK_BYTES, Line
from tests.support.messages import Text
from tests.support.ports import free_port
from tests.support.timeouts import DEADLINE_S
from tests.support.unreachable import dead_end
from zmqagents import ZmqAgentRuntime
from zmqagents.endpoints import parse_endpoint
from zmqagents.keys import make_key

pytestmark = [*MARKS, pytest.mark.slow]

KEY = make_key()
ROUND_TRIP_S = 0.42


class MobileLine(Line):
    """Delays everything, and can pause."""

    round_trip_s = ROUND_TRIP_S
    _resumes_s = 0.0

    @property
    def endpoint(self) -> str:
        return f"tcp://127.0.0.1:{self.port}"

    def pause(self, duration_s: float) -> None:
        self._resumes_s = asyncio.get_running_loop().time() + duration_s

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        now_s = asyncio.get_running_loop().time
        on_the_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due_s, data = await on_the_way.get()
                while (wait_s := max(due_s, self._resumes_s) - now_s()) > 0:  # noqa: ASYNC110 - a pause may begin
                    await asyncio.sleep(wait_s)
                writer.write(data)

        delivering = asyncio.create_task(deliver())
        try:
            while data := await reader.read(CHUNK_BYTES):
                on_the_way.put_nowait((now_s() + self.round_trip_s / 2, data))
        except ConnectionError:
            pass  # one end has closed, so the proxy does too
        finally:
            delivering.cancel()
            writer.close()


@pytest.fixture
async def line() -> AsyncIterator[MobileLine]:
    made = MobileLine()
    await made.open()
    yield made
    await made.close()


async def calls_outlast_a_pause(
    python: ZmqAgentRuntime, start_actor: StartActor, line: MobileLine, **route: str
) -> None:
    actor = await start_actor(cluster=python.config.cluster, cluster_key=KEY, listen="none", type="sharp", **route)
    await actor.tell("call", agent="patient/a", content="from C#")
    patient = await activated(python, "patient/a")
    await within(patient.begun.wait())
    await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
    call = asyncio.create_task(python.send_message(Text("pause"), agent("sharp")))
    await actor.report("pauses")

    line.pause(2)
    patient.go_on.set()

    assert await within(call) == Text("pause")
    assert (await actor.report("call"))["value"] == {"content": "from C#"}


async def test_calls_outlast_a_pause_of_a_direct_link(
    cluster: Cluster, start_actor: StartActor, line: MobileLine
) -> None:
    line.target = free_port()
    python = await cluster.host(Patient, cluster_key=KEY, port=line.target, advertise=f"127.0.0.1:{line.port}")
    await calls_outlast_a_pause(python, start_actor, line, seeds=line.endpoint)


async def test_calls_outlast_a_pause_on_the_way_to_a_forwarder(
    cluster: Cluster, start_actor: StartActor, line: MobileLine
) -> None:
    async with new_lab() as lab:
        [endpoint] = (await lab.forwarder(cluster=cluster.name, cluster_key=KEY, drain_s=0)).endpoints
        line.target = parse_endpoint(endpoint).port
        with dead_end() as address:
            python = await cluster.host(Patient, cluster_key=KEY, broker_url=endpoint, advertise=address)
            await calls_outlast_a_pause(python, start_actor, line, broker_url=line.endpoint)


async def test_slow_link_gets_more_time_to_reconnect(start_actor: StartActor, line: MobileLine) -> None:
    settings = {"cluster": new_name(), "cluster_key": KEY}
    host = await start_actor(type="sharp", **settings)
    line.target = parse_endpoint(host.endpoint).port
    caller = await start_actor(seeds=line.endpoint, listen="none", **settings)
    await caller.tell("call", agent="sharp/a", content="pause")
    await host.report("pauses")

    line.pause(5)  # all that a quick link gets
    line.cut()

    assert (await caller.report("call"))["value"] == {"content": "pause"}


async def test_link_that_has_turned_slow_gets_more_time_too(start_actor: StartActor, line: MobileLine) -> None:
    settings = {"cluster": new_name(), "cluster_key": KEY}
    host = await start_actor(type="sharp", **settings)
    line.target = parse_endpoint(host.endpoint).port
    line.round_trip_s = 0.0
    caller = await start_actor(seeds=line.endpoint, listen="none", **settings)
    line.round_trip_s = ROUND_TRIP_S
    for _ in range(25):  # enough for three measurements
        await caller.ask("call", agent="sharp/a", content="hi")
    await caller.tell("call", agent="sharp/a", content="pause")
    await host.report("pauses")

    line.pause(5)
    line.cut()

    assert (await caller.report("call"))["value"] == {"content": "pause"}


async def test_process_knows_its_distant_seed_when_it_has_started(start_actor: StartActor, line: MobileLine) -> None:
    settings = {"cluster": new_name(), "cluster_key": KEY, "type": "sharp"}
    first = await start_actor(**settings)
    line.target = parse_endpoint(first.endpoint).port
    standby = await start_actor(seeds=line.endpoint, listen="none", **settings)

    await standby.ask("call", agent="sharp/a", content="run once")

    await first.report("ran")


async def test_handshake_announces_the_ttl(start_actor: StartActor) -> None:
    with zmq.asyncio.Context() as context, context.socket(zmq.ROUTER) as seed:
        port = seed.bind_to_random_port("tcp://127.0.0.1")
        plain = {"ZMQAGENTS_INSECURE_LAN": "1"}
        await start_actor(waits=False, cluster=new_name(), seeds=f"tcp://127.0.0.1:{port}", environment=plain)
        *_, ping = await within(seed.recv_multipart(copy=False))
        assert ping.get("X-Ping-TTL") == "3500"


async def test_silent_first_handshakes_are_reported(start_actor: StartActor) -> None:
    with socket.create_server(("127.0.0.1", 0)) as seed, socket.create_server(("127.0.0.1", 0)) as forwarder:
        seeds, broker_url = (f"tcp://127.0.0.1:{one.getsockname()[1]}" for one in (seed, forwarder))
        actor = await start_actor(cluster=new_name(), cluster_key=KEY, seeds=seeds, broker_url=broker_url)
        await actor.log(f"{seeds} accepts connections, but has not completed a handshake")
        await actor.log(f"the forwarder {broker_url} accepts connections, but has not completed a handshake")
        assert actor.stderr.count("or is another program") == 2
