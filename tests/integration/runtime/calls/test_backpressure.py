"""A receiver that is slower than its senders: they wait, and then get an error."""

from __future__ import annotations

import asyncio

import pytest
from autogen_core import TopicId, TypeSubscription

from tests.support.agents import Patient, agent
from tests.support.clusters import Cluster, eventually, instance_of, node_of, within
from tests.support.messages import Number, Text
from tests.support.processes import Launch
from zmqagents import BackpressureError, CallTimeoutError

pytestmark = pytest.mark.integration

EVENT_WINDOW, CALL_WINDOW = 8_192, 16_384  # SPEC.md section 5
LINK_WINDOW = 1_024


async def test_publisher_blocks_on_a_full_window_and_the_error_names_the_slow_peer(cluster: Cluster) -> None:
    host, publisher = await cluster.pair(Patient, send_timeout_s=2.0)
    await host.add_subscription(TypeSubscription("news", "patient"))
    await eventually(lambda: node_of(publisher).directory.agent_types("news"))
    topic = TopicId("news", "default")
    for _ in range(EVENT_WINDOW):
        await publisher.publish_message(Text("hi"), topic)
    with pytest.raises(BackpressureError, match=r"node-1 .* has accepted no messages for 2 s"):
        await within(publisher.publish_message(Text("hi"), topic))

    patient: Patient = instance_of(host, "patient/default")
    patient.go_on.set()
    await eventually(lambda: node_of(publisher).unfinished_events < EVENT_WINDOW)
    await within(publisher.publish_message(Text("hi"), topic))
    await within(publisher.stop_when_idle())


async def test_caller_blocks_on_a_full_window_and_the_error_names_the_slow_peer(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Patient, send_timeout_s=0.2, cancel_grace_s=60.0)
    calls: list[asyncio.Future[Text]] = []
    while len(calls) < CALL_WINDOW:
        calls += [asyncio.ensure_future(caller.send_message(Text("hi"), agent("patient"))) for _ in range(512)]
        count = len(calls)
        await eventually(lambda count=count: len(node_of(host).served) == count)  # type: ignore[misc]
    calls.pop().cancel()  # its handler goes on, so it makes no room
    with pytest.raises(BackpressureError, match=r"node-1 .* has accepted no messages for 0.2 s"):
        await within(caller.send_message(Text("one more"), agent("patient")))
    assert len(node_of(host).served) == CALL_WINDOW

    patient: Patient = instance_of(host, "patient/default")
    patient.go_on.set()
    assert set(map(type, await within(asyncio.gather(*calls)))) == {Text}
    assert await within(caller.send_message(Text("again"), agent("patient"))) == Text("again")


async def test_large_call_waiting_for_capacity_ends_at_its_deadline(cluster: Cluster) -> None:
    host, caller = await cluster.pair(Patient)
    large = Text("x" * (16 << 20))
    calls = [asyncio.ensure_future(caller.send_message(large, agent("patient"))) for _ in range(4)]
    await eventually(lambda: [call.token for call in node_of(host).served.calls.values() if call.token][3:])
    with pytest.raises(CallTimeoutError):
        await within(caller.send_message(large, agent("patient"), timeout_s=0.1))

    patient: Patient = instance_of(host, "patient/default")
    patient.go_on.set()
    await within(asyncio.gather(*calls))


async def test_calls_beyond_the_window_of_a_stalled_process_fail_without_being_sent(
    cluster: Cluster, launch: Launch
) -> None:
    caller = await cluster.host(discovery="mdns", send_timeout_s=0.2)
    member = await launch("member", cluster=cluster.name, instance_id="stuck", agents=["busy"])
    await member.report("started")
    assert await within(caller.send_message(Number(0), agent("busy"))) == Text("done")  # now there is the agent
    standing = asyncio.ensure_future(caller.send_message(Number(5_000), agent("busy")))
    await asyncio.sleep(0)
    calls = [asyncio.ensure_future(caller.send_message(Number(0), agent("busy"))) for _ in range(2 * LINK_WINDOW)]
    outcomes = await within(asyncio.gather(*calls, return_exceptions=True))
    refused = [outcome for outcome in outcomes if isinstance(outcome, BackpressureError)]
    assert len(refused) > LINK_WINDOW / 2
    assert "stuck" in (refused[0].peer or "")
    assert [outcome for outcome in outcomes if outcome not in refused] == [Text("done")] * (len(calls) - len(refused))
    assert await within(standing) == Text("done")
