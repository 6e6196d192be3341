"""How a .NET process joins and leaves a cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, TypeSubscription, event, type_subscription

from tests.dotnet.programs import MARKS, StartActor
from tests.support.agents import Counter, Echo, Patient, agent
from tests.support.clusters import (
    Cluster,
    activated,
    endpoint_of,
    eventually,
    joined_peers,
    new_name,
    node_of,
    within,
)
from tests.support.forwarders import Lab, new_lab
from tests.support.messages import Number, Text
from tests.support.ports import free_port
from zmqagents import ZmqAgentRuntime
from zmqagents.errors import PeerLost
from zmqagents.keys import make_key
from zmqagents.protocol.wire.frames import Claim

pytestmark = MARKS


@type_subscription("news")
class SlowReader(RoutedAgent):
    """Keeps its publisher from leaving until it may go on."""

    def __init__(self) -> None:
        super().__init__("reads")
        self.go_on = asyncio.Event()

    @event
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        await self.go_on.wait()


async def test_processes_find_each_other_by_mdns(cluster: Cluster, start_actor: StartActor) -> None:
    actor = await start_actor(cluster=cluster.name, discovery="mdns", type="sharp")
    python = await cluster.host(Echo, discovery="mdns")

    assert await within(python.send_message(Text("hello"), agent("sharp"))) == Text("hello")
    assert await actor.ask("call", agent="echo/a", content="hi") == {"content": "hi"}


async def test_misrouted_messages_reach_their_agent_elsewhere(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    await Counter.register(python, "sharp", Counter)
    await python.add_subscription(TypeSubscription("news", "sharp"))
    await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    node = node_of(python)
    await eventually(lambda: joined_peers(python) == 1)
    [other] = [record.node_id for record in node.membership.live() if record.node_id != node.record.node_id]
    node.agents.claims.claimed(other, Claim(0, True, ["sharp/called", "sharp/told"]), 0.0)  # as before it yielded them

    assert await within(python.send_message(Number(1), agent("sharp", "called"))) == Number(1)
    await python.publish_message(Number(2), TopicId("news", "told"))
    told = await activated(python, "sharp/told")
    await eventually(lambda: told.total == 2)


async def test_process_with_the_key_is_admitted(cluster: Cluster, start_actor: StartActor) -> None:
    key = make_key()
    python = await cluster.host(Echo, cluster_key=key)
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), cluster_key=key, type="sharp")

    assert await within(python.send_message(Text("secret"), agent("sharp"))) == Text("secret")
    assert await actor.ask("call", agent="echo/a", content="too") == {"content": "too"}


async def test_wrong_key_is_reported_on_both_sides(
    cluster: Cluster, start_actor: StartActor, caplog: pytest.LogCaptureFixture
) -> None:
    python = await cluster.host(cluster_key=make_key())
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), cluster_key=make_key(), type="sharp")

    await actor.log("has another cluster key")
    await eventually(lambda: "another cluster key" in caplog.text)
    assert not python.peers()


async def test_process_with_two_keys_talks_to_peers_with_either(cluster: Cluster, start_actor: StartActor) -> None:
    old, new = make_key(), make_key()
    python = await cluster.host(Echo, cluster_key=old)
    both = {"cluster_key": new, "other_cluster_key": old}
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp", **both)
    newer = await start_actor(cluster=cluster.name, seeds=actor.endpoint, cluster_key=new)

    assert await actor.ask("call", agent="echo/a", content="old") == {"content": "old"}
    assert await newer.ask("call", agent="sharp/a", content="new") == {"content": "new"}


async def test_mistyped_key_is_refused_without_being_shown(start_actor: StartActor) -> None:
    key = make_key()
    actor = await start_actor(waits=False, cluster_key=key[:-1])

    text = (await actor.report("refused"))["value"]
    assert "a character of it is wrong" in text
    assert key[6:20] not in text


async def test_processes_behind_a_forwarder_reach_each_other(start_actor: StartActor) -> None:
    key = make_key()
    async with new_lab() as lab:
        forwarder = await lab.forwarder(cluster_key=key)
        [endpoint] = forwarder.endpoints
        async with node_behind(lab, endpoint, key) as python:
            await Echo.register(python, "echo", Echo)
            settings = {"broker_url": endpoint, "cluster_key": key, "listen": "none"}
            actor = await start_actor(cluster=lab.name, type="sharp", **settings)
            assert await within(python.send_message(Text("there"), agent("sharp"))) == Text("there")
            assert await actor.ask("call", agent="echo/a", content="back") == {"content": "back"}
            assert [peer.path for peer in python.peers()] == ["forwarded"]

            call = asyncio.create_task(python.send_message(Text("wait"), agent("sharp")))
            await actor.report("waits")
            actor.kill()
            with pytest.raises(PeerLost):
                await within(call)


async def test_call_outlasts_a_forwarders_restart_although_direct_dials_are_refused(start_actor: StartActor) -> None:
    key, endpoint = make_key(), f"tcp://127.0.0.1:{free_port()}"
    async with new_lab() as lab:
        forwarder = await lab.forwarder(bind=(endpoint,), cluster_key=key)
        async with node_behind(lab, endpoint, key) as python:
            await Patient.register(python, "patient", Patient)
            actor = await start_actor(cluster=lab.name, broker_url=endpoint, cluster_key=key, listen="none")
            await actor.tell("call", agent="patient/a", content="still there")
            patient = await activated(python, "patient/a")
            await within(patient.begun.wait())

            await within(forwarder.stop())
            await asyncio.sleep(1.2)  # the outage; C# looks for lost members once a second
            await lab.forwarder(bind=(endpoint,), cluster_key=key)
            patient.go_on.set()

            assert (await actor.report("call"))["value"] == {"content": "still there"}


async def test_process_detaches_from_a_forwarder_that_shuts_down(start_actor: StartActor) -> None:
    async with new_lab() as lab:
        forwarder = await lab.forwarder(drain_s=3_600)
        await start_actor(cluster=lab.name, broker_url=forwarder.endpoints[0], listen="none")
        await eventually(lambda: forwarder.relay.attached)
        await within(forwarder.stop())
        assert not forwarder.relay.attached


async def test_dotnet_only_cluster_detects_failures(start_actor: StartActor) -> None:
    name = new_name()
    host = await start_actor(cluster=name, type="sharp")
    caller = await start_actor(cluster=name, seeds=host.endpoint)
    assert await caller.ask("call", agent="sharp/a", content="alone") == {"content": "alone"}
    await caller.tell("call", agent="sharp/a", content="wait")
    await host.report("waits")

    host.kill()
    assert (await caller.report("call"))["value"]["error"] == "PeerLostException"


def node_behind(lab: Lab, endpoint: str, key: str) -> ZmqAgentRuntime:
    """A node that others can't dial, and that can't dial them, for it has only their addresses on this machine."""
    settings = {"discovery": "none", "listen": "loopback", "advertise": "127.0.0.9"}
    return ZmqAgentRuntime(cluster=lab.name, broker_url=endpoint, cluster_key=key, **settings)  # type: ignore[arg-type]


async def test_process_that_leaves_is_gone_at_once_after_its_handlers_have_ended(
    cluster: Cluster, start_actor: StartActor
) -> None:
    python = await cluster.host()
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    await eventually(lambda: joined_peers(python) == 1)
    call = asyncio.create_task(python.send_message(Text("pause"), agent("sharp")))
    await actor.report("pauses")

    await actor.tell("stop")
    await actor.report("stopped")
    assert await actor.exit_code() == 0
    assert await within(call) == Text("pause")
    await eventually(lambda: not python.peers())


async def test_agent_migrates_to_the_next_process_with_its_state(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    first = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="counter")
    second = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="counter")
    assert await within(python.send_message(Number(5), agent("counter"))) == Number(5)

    await first.tell("stop")
    await first.report("stopped")
    assert await within(python.send_message(Number(2), agent("counter"))) == Number(7)
    await second.tell("stop")
    await second.log("what counter/default knew ends with this process")


async def test_calls_are_redirected_after_their_agent_has_migrated(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host(SlowReader)
    first = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    assert await within(python.send_message(Number(5), agent("sharp"))) == Number(5)
    await first.ask("publish", source="a", first=0, end=1)
    await first.report("event")
    second = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")

    await first.tell("stop")
    await second.all_reports("loaded", 2)
    assert await within(python.send_message(Number(2), agent("sharp"))) == Number(7)
    await within(python.publish_message(Number(1), TopicId("news", "b")))
    await second.report("event")

    for key in "ab":
        reader = await within(python.try_get_underlying_agent_instance(agent("slowreader", key), SlowReader))
        reader.go_on.set()
    await first.report("stopped")
    assert await within(python.send_message(Number(1), agent("sharp"))) == Number(8)


async def test_agent_that_is_never_idle_leaves_without_a_failed_call(cluster: Cluster, start_actor: StartActor) -> None:
    python = await cluster.host()
    first = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    assert await within(python.send_message(Text("made"), agent("sharp"))) == Text("made")
    second = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), type="sharp")
    calls = [asyncio.create_task(python.send_message(Text("pause"), agent("sharp")))]
    await first.report("pauses")

    await first.tell("stop")
    stopped = asyncio.create_task(first.report("stopped"))
    while not stopped.done():
        calls.append(asyncio.create_task(python.send_message(Text("pause"), agent("sharp"))))
        await asyncio.sleep(0.1)  # each begins while others run
    await stopped
    assert await within(asyncio.gather(*calls)) == [Text("pause")] * len(calls)
    await second.report("pauses")


async def test_missing_library_error_names_the_package_that_provides_it(
    start_actor: StartActor, tmp_path: Path
) -> None:
    (tmp_path / "libzmq.so.5").touch()  # found first, and no library
    actor = await start_actor(waits=False, environment={"LD_LIBRARY_PATH": str(tmp_path)})

    assert "apt-get install libzmq5" in (await actor.report("refused"))["value"]
