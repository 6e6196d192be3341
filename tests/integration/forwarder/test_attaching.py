"""Runtimes that meet only through forwarders, with real sockets and forwarder processes."""

from __future__ import annotations

import logging
import os
import re
import signal
import socket
from collections.abc import AsyncIterator, Iterator

import pytest
from autogen_core import (
    DefaultTopicId,
    MessageContext,
    RoutedAgent,
    TypeSubscription,
    default_subscription,
    message_handler,
)
from msgspec.structs import replace

from tests.simulation.steered import THRESHOLDS, lowered
from tests.support.agents import Counter, Echo, agent
from tests.support.clusters import Cluster, eventually, new_cluster, node_of, within
from tests.support.fault_messages import Add, Added
from tests.support.forwarders import ForwarderProgram, Lab, clean_environment, new_lab
from tests.support.load import Load
from tests.support.messages import Number, Text
from tests.support.ports import free_port
from tests.support.timeouts import NEVER_S
from zmqagents import PeerInfo, ZmqAgentRuntime
from zmqagents.keys import make_key
from zmqagents.protocol.connections.forwarders import Attachments
from zmqagents.protocol.gossip.sync import Sync
from zmqagents.protocol.wire.records import Record
from zmqagents.runtime.cluster.membership import Cluster as RuntimeCluster
from zmqagents.transport.base import Bound

pytestmark = pytest.mark.integration

KEYS = ["a", "b", "c", "d"]
A_SECOND = 200


@default_subscription
class Listener(RoutedAgent):
    """Keeps the events that it gets."""

    def __init__(self) -> None:
        super().__init__("a listener")
        self.heard: list[str] = []

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> None:
        self.heard.append(message.content)


class Tally(RoutedAgent):
    """Counts the calls that it gets."""

    def __init__(self) -> None:
        super().__init__("a tally")
        self.total = 0

    @message_handler
    async def on_add(self, message: Add, ctx: MessageContext) -> Added:
        self.total += 1
        return Added(os.getpid(), self.total)


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with new_lab() as made:
        yield made


@pytest.fixture
async def cluster(lab: Lab) -> AsyncIterator[Cluster]:
    """Of the same name as the lab's; its nodes get no seeds."""
    async with new_cluster() as made:
        made.name = lab.name
        yield made


@pytest.fixture
def nat(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Nobody can dial a runtime that is started."""
    published = RuntimeCluster._record

    def record(self: RuntimeCluster, bound: Bound) -> Record:
        return replace(published(self, bound), endpoints=(nowhere,), gossip_endpoints=(nowhere,))

    with socket.socket() as reserved:  # it doesn't listen
        reserved.bind(("127.0.0.1", 0))
        nowhere = f"tcp://127.0.0.1:{reserved.getsockname()[1]}"
        monkeypatch.setattr(RuntimeCluster, "_record", record)
        yield


async def host(
    cluster: Cluster, *forwarders: ForwarderProgram, classes: tuple[type[RoutedAgent], ...] = (), **settings: object
) -> ZmqAgentRuntime:
    url = ",".join(forwarder.endpoint for forwarder in forwarders)
    return await cluster.host(*classes, seeds=[], broker_url=url, **settings)


def the_peer(runtime: ZmqAgentRuntime) -> PeerInfo:
    [peer] = runtime.peers()
    return peer


@pytest.mark.usefixtures("nat")
async def test_calls_events_and_agent_operations_go_through_a_forwarder(lab: Lab, cluster: Cluster) -> None:
    forwarder = await lab.program()
    worker = await host(cluster, forwarder, classes=(Echo, Counter, Listener))
    caller = await host(cluster, forwarder)
    assert the_peer(caller).agent_types == ("counter", "echo", "listener"), "start waits until they know each other"
    assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")
    big = Text("x" * 3_000_000)
    assert await within(caller.send_message(big, agent("echo"))) == big
    await within(caller.send_message(Number(7), agent("counter", "one")))
    assert await within(caller.agent_save_state(agent("counter", "one"))) == {"total": 7}
    listener = await worker.try_get_underlying_agent_instance(agent("listener"), Listener)
    for number in range(100):
        await caller.publish_message(Text(str(number)), DefaultTopicId())
    await eventually(lambda: len(listener.heard) >= 100)
    assert listener.heard == [str(number) for number in range(100)]
    for one in (worker, caller):
        peer = the_peer(one)
        assert (peer.path, peer.forwarder, peer.source, peer.state) == (
            "forwarded",
            forwarder.endpoint,
            "forwarder",
            "up",
        )


async def test_processes_that_can_reach_each_other_connect_directly(lab: Lab, cluster: Cluster) -> None:
    forwarder = await lab.program()
    await host(cluster, forwarder, classes=(Echo,))
    caller = await host(cluster, forwarder)
    await eventually(lambda: the_peer(caller).path in ("direct", "accepted"))
    assert the_peer(caller).forwarder == ""
    await within(forwarder.stop())
    assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")


@pytest.mark.usefixtures("nat")
async def test_no_call_fails_when_one_forwarder_is_killed_and_comes_back_and_the_other_is_killed(
    lab: Lab, cluster: Cluster
) -> None:
    forwarders = [await lab.program(), await lab.program()]
    worker = await host(cluster, *forwarders, classes=(Tally,))
    caller = await host(cluster, *forwarders)
    used = [the_peer(caller).forwarder == forwarder.endpoint for forwarder in forwarders].index(True)
    async with Load(caller, KEYS).on(A_SECOND) as load:
        await eventually(lambda: sum(load.answered.values()) > A_SECOND / 2)
        forwarders[used].kill()
        before = load.sent
        await eventually(lambda: sum(load.answered.values()) > before + A_SECOND)
        assert the_peer(caller).forwarder == forwarders[1 - used].endpoint
        forwarders[used] = await lab.program(bind=forwarders[used].endpoint)
        await eventually(lambda: not node_of(caller).missing_forwarders())
        await eventually(lambda: not node_of(worker).missing_forwarders())
        forwarders[1 - used].kill()
        before = load.sent
        await eventually(lambda: sum(load.answered.values()) > before + A_SECOND)
    assert load.failures == []
    assert sum(load.answered.values()) == load.sent
    assert {key: load.highest[key] for key in KEYS} == dict(load.answered), "each call was handled once"
    assert the_peer(caller).forwarder == forwarders[used].endpoint


@pytest.mark.usefixtures("nat")
async def test_no_call_fails_when_a_forwarder_shuts_down(lab: Lab, cluster: Cluster) -> None:
    forwarders = [await lab.program(), await lab.program()]
    await host(cluster, *forwarders, classes=(Tally,))
    caller = await host(cluster, *forwarders)
    used = [the_peer(caller).forwarder == forwarder.endpoint for forwarder in forwarders].index(True)
    async with Load(caller, KEYS).on(A_SECOND) as load:
        await eventually(lambda: sum(load.answered.values()) > A_SECOND / 2)
        forwarders[used].signal(signal.SIGTERM)
        await eventually(lambda: the_peer(caller).forwarder == forwarders[1 - used].endpoint)
        assert await forwarders[used].exit_code() == 0
    assert load.failures == []


@pytest.mark.usefixtures("nat")
async def test_no_call_fails_when_the_only_forwarder_restarts_gracefully(lab: Lab, cluster: Cluster) -> None:
    forwarder = await lab.program("--drain", "3600")  # so it ends only once its nodes have detached
    await host(cluster, forwarder, classes=(Tally,))
    caller = await host(cluster, forwarder)
    async with Load(caller, KEYS).on(A_SECOND) as load:
        await eventually(lambda: sum(load.answered.values()) > A_SECOND / 2)
        forwarder.signal(signal.SIGTERM)
        await eventually(node_of(caller).missing_forwarders)
        assert await forwarder.exit_code() == 0
        await lab.forwarder(bind=(forwarder.endpoint,), drain_s=0)
    assert load.failures == []
    assert {key: load.highest[key] for key in KEYS} == dict(load.answered), "each call was handled once"


@pytest.mark.usefixtures("nat")
async def test_forwarder_that_is_down_at_start_is_used_once_it_is_up(
    lab: Lab, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    forwarder = await lab.program(bind=f"tcp://127.0.0.1:{free_port()}")  # nobody takes the port while it is down
    await within(forwarder.stop())
    with caplog.at_level(logging.WARNING, "zmqagents"):
        worker = await host(cluster, forwarder, classes=(Echo,), join_timeout_s=0.3)
    [warning] = [record.getMessage() for record in caplog.records if "No forwarder" in record.getMessage()]
    assert forwarder.endpoint in warning
    caller = await host(cluster, forwarder, join_timeout_s=0.3)
    assert worker.peers() == caller.peers() == []
    await lab.program(bind=forwarder.endpoint)
    assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")


@pytest.mark.usefixtures("nat")
async def test_one_missing_forwarder_of_two_does_not_delay_start(
    lab: Lab, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    gone, forwarder = await lab.program(), await lab.program()
    await within(gone.stop())
    await host(cluster, gone, forwarder, classes=(Echo,), join_timeout_s=NEVER_S)
    caller = await host(cluster, gone, forwarder, join_timeout_s=NEVER_S)
    assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")
    assert re.search(rf"No forwarder responds at {gone.endpoint} yet", caplog.text)


async def test_two_endpoints_of_one_forwarder_are_recognized_before_a_connection_times_out(
    lab: Lab, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost: list[int] = []
    monkeypatch.setattr(Attachments, "path_down", lambda self, path, now_s: lost.append(path))
    forwarder = await lab.forwarder(bind=("tcp://127.0.0.1:0",) * 2)
    for _ in range(4):  # in about every other start, one connection displaces the other before its response
        runtime = await cluster.host(seeds=[], broker_url=",".join(forwarder.endpoints))
        await eventually(lambda: len(node_of(runtime).serving_forwarders()) == 2)  # noqa: B023
        await within(runtime.stop())
    assert lost == []


@pytest.mark.usefixtures("nat")
async def test_forwarder_with_another_key_admits_nobody(lab: Lab, cluster: Cluster) -> None:
    key, other = make_key(), make_key()
    forwarder = await lab.program(environment={**clean_environment(), "ZMQAGENTS_CLUSTER_KEY": key})
    worker = await host(cluster, forwarder, classes=(Echo,), cluster_key=key)
    await host(cluster, forwarder, cluster_key=other, join_timeout_s=0.5)
    caller = await host(cluster, forwarder, cluster_key=key)
    assert await within(caller.send_message(Text("hello"), agent("echo"))) == Text("hello")
    assert len(worker.peers()) == 1


@pytest.mark.usefixtures("nat")
async def test_stopped_runtime_disappears_from_its_peers(lab: Lab, cluster: Cluster) -> None:
    forwarder = await lab.program()
    worker = await host(cluster, forwarder, classes=(Echo,))
    caller = await host(cluster, forwarder)
    await within(worker.stop())
    await eventually(lambda: caller.peers() == [])


@pytest.mark.slow
@pytest.mark.usefixtures("nat")
async def test_members_of_a_large_cluster_repair_lost_subscriptions(lab: Lab, cluster: Cluster, monkeypatch) -> None:
    forwarder = await lab.program()
    topics = [f"topic{number}" for number in range(10)]
    with lowered(THRESHOLDS[500]):
        members = [await host(cluster, forwarder, heartbeat_s=0.2) for _ in topics]
        monkeypatch.setattr(Sync, "delta", lambda *_: None)
        for member, topic in zip(members, topics, strict=True):
            await member.add_subscription(TypeSubscription(topic, "listener"))
        await eventually(lambda: all(node_of(one).directory.agent_types(topic) for one in members for topic in topics))
