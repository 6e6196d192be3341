"""The statistics that processes report match what happened in them."""

from __future__ import annotations

import asyncio
import socket
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import pytest
from autogen_core import AgentId, DefaultTopicId, MessageContext, RoutedAgent, TypeSubscription, message_handler
from autogen_core.exceptions import UndeliverableException

from tests.support.agents import Echo, Patient, agent
from tests.support.clusters import Cluster, eventually, joined_peers, within
from tests.support.internals import lifecycle_of, registry_of
from tests.support.messages import Text
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.runtime.telemetry.stats import Stats, StatsRow

pytestmark = pytest.mark.integration


class Relay(RoutedAgent):
    """Asks an echo."""

    def __init__(self) -> None:
        super().__init__("relay")

    @message_handler
    async def on_text(self, message: Text, ctx: MessageContext) -> Text:
        answer = await self.send_message(message, agent("echo"))
        assert isinstance(answer, Text)
        return answer


async def seen(viewer: ZmqAgentRuntime, runs_behind: int | None = None) -> Stats:
    """The figures of the only other process."""
    [peer] = viewer.peers()
    return await within(viewer.stats(peer, runs_behind=runs_behind))


async def test_remote_process_reports_what_its_agents_have_handled(cluster: Cluster) -> None:
    _, caller = await cluster.pair(Echo)
    for _ in range(7):
        await within(caller.send_message(Text("hi"), agent("echo")))
    figures = await seen(caller)
    [row] = figures.handled
    assert (row.to, row.message, row.kind, row.sender, row.count, sum(row.buckets)) == (
        "echo",
        "Text",
        "call",
        "",
        7,
        7,
    )
    assert figures.agents == {"echo": 1}
    [called] = (await caller.stats()).called
    assert (called.to, called.count) == ("echo", 7)


async def test_handler_that_calls_another_is_its_sender(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Echo, Relay)
    await within(caller.send_message(Text("hi"), agent("relay")))
    figures = await host.stats()
    assert {(row.sender, row.to) for row in figures.handled} == {("", "relay"), ("relay", "echo")}
    assert figures.called == [], "it was a call within the process"


async def test_running_handlers_and_pending_calls_are_reported(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Patient)
    await within(host.get("patient", lazy=False))
    call = asyncio.ensure_future(caller.send_message(Text("hi"), agent("patient")))
    await eventually(registry_of(host).counts.handled.rows)
    assert [row.running for row in (await seen(caller)).handled] == [1]
    assert (await caller.stats()).calls_pending == 1
    (await host.try_get_underlying_agent_instance(agent("patient"), Patient)).go_on.set()
    await within(call)
    assert [row.running for row in (await seen(caller)).handled] == [0]


async def test_undeliverable_call_is_reported_by_its_caller(cluster: Cluster) -> None:
    caller = await cluster.host(discovery_timeout_s=0.3)
    call = asyncio.ensure_future(caller.send_message(Text("hi"), AgentId("nobody", "x")))
    await eventually(lambda: registry_of(caller).counts.seeking)
    [waiting] = (await caller.stats()).waiting
    assert (waiting.to, waiting.why, waiting.count) == ("nobody", "host", 1)
    with pytest.raises(UndeliverableException):
        await within(call)
    figures = await caller.stats()
    assert [(row.to, row.error, row.count) for row in figures.called] == [("nobody", "AgentNotFound", 1)]
    assert figures.waiting == []


async def test_events_are_reported_by_publisher_and_subscriber(cluster: Cluster) -> None:
    host, publisher = await cluster.pair(Echo)
    await host.add_subscription(TypeSubscription("news", "echo"))
    await eventually(lambda: lifecycle_of(publisher).require_running().node.directory.agent_types("news"))
    for topic in ("news", "news", "rumours"):
        await within(publisher.publish_message(Text("hi"), DefaultTopicId(topic)))
    await eventually(lambda: lifecycle_of(publisher).require_running().node.unfinished_events == 0)
    figures = await publisher.stats()
    assert {row.to: row.count for row in figures.published} == {"news": 2, "rumours": 1}
    assert figures.dead_letters == {"rumours": 1}
    assert [StatsRow(row.to, row.message, row.kind, count=row.count) for row in (await seen(publisher)).handled] == [
        StatsRow("echo", "Text", "event", count=2)
    ]


async def test_runs_of_one_call_chain_share_a_chain_id(cluster: Cluster) -> None:
    host = await cluster.host(Echo)
    relay = await cluster.host(Relay)
    await eventually(lambda: joined_peers(host) == 1)
    await host.stats(runs_behind=0)
    await relay.stats(runs_behind=0)
    await within(host.send_message(Text("hi"), agent("relay")))
    told = [(await one.stats(runs_behind=0)).runs for one in (relay, host)]
    [[outer], [inner]] = [runs.ended for runs in told if runs is not None]
    assert (outer.agent, inner.agent, inner.sender) == ("relay/default", "echo/default", "relay/default")
    assert outer.chain == inner.chain != ""


async def test_observing_process_is_marked_as_a_guest(cluster: Cluster) -> None:
    host = await cluster.host(Echo)
    await cluster.host(guest=True)
    await eventually(host.peers)
    assert [peer.guest for peer in host.peers()] == [True]


async def read(runtime: ZmqAgentRuntime) -> str:
    """What Prometheus gets from it."""
    page: Any = lifecycle_of(runtime)._page

    def get() -> str:
        with urllib.request.urlopen(page.url, timeout=DEADLINE_S) as answer:
            return str(answer.read().decode())

    return await asyncio.to_thread(get)


async def test_blocked_event_loop_is_the_only_metric_while_blocked(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await cluster.host(metrics="127.0.0.1:0")
    assert "zmqagents_event_loop_blocked 0.0" in await read(host)
    page: Any = lifecycle_of(host)._page
    monkeypatch.setattr(page, "_take", mock.Mock(side_effect=TimeoutError))
    text = await read(host)
    assert "zmqagents_event_loop_blocked 1.0" in text
    assert "rpc_" not in text


async def test_thread_that_queries_a_blocked_event_loop_times_out(cluster: Cluster) -> None:
    host = await cluster.host()
    own = lifecycle_of(host).require_running().stats
    with ThreadPoolExecutor(1) as pool:
        asked = pool.submit(own.take_elsewhere, 0.05)
        assert isinstance(asked.exception(30), TimeoutError)  # this waits in the event loop's own thread


async def test_last_metrics_can_be_read_after_the_stop_while_the_event_loop_waits_for_them(cluster: Cluster) -> None:
    host = await cluster.host(Echo)
    await within(host.send_message(Text("hi"), agent("echo")))
    await within(host.stop())
    with ThreadPoolExecutor(1) as pool:
        [scope] = pool.submit(lambda: [*host.metric_producer().produce(1_000)]).result(30)
    assert "rpc.server.call.duration" in {metric.name for metric in scope.metrics}


async def test_metrics_port_in_use_does_not_stop_the_runtime(
    cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        host = await cluster.host(Echo, metrics=address)
    assert await within(host.send_message(Text("hi"), agent("echo"))) == Text("hi")
    assert f"could not serve metrics at {address}" in caplog.text


async def test_port_for_metrics_is_free_after_the_stop(cluster: Cluster) -> None:
    host = await cluster.host(metrics="127.0.0.1:0")
    page: Any = lifecycle_of(host)._page
    port = int(page.url.split(":")[2].split("/")[0])
    await within(host.stop())
    with socket.create_server(("127.0.0.1", port)):
        pass
