"""A forwarder over real sockets, with nodes that are a bare DEALER."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import AsyncIterator

import pytest
import zmq

from tests.support.clusters import eventually, within
from tests.support.forwarders import Lab, RawNode, new_lab
from tests.support.lines import new_line
from tests.support.processes import Launch
from tests.support.timeouts import DEADLINE_S
from zmqagents import ConfigError
from zmqagents.errors import WireCode
from zmqagents.forwarder import Forwarder
from zmqagents.keys import make_key
from zmqagents.protocol.relay.relay import Relay
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import Delta, encode_envelope, encode_gossip

pytestmark = pytest.mark.integration

KEY, OTHER_KEY = make_key(), make_key()


def waiting(forwarder: Forwarder) -> tuple[int, int]:
    """Messages that wait for slow readers, and bytes."""
    status = forwarder.status()
    return status.queued_messages, status.queued_bytes


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with new_lab() as made:
        yield made


def relay_of(forwarder: Forwarder) -> Relay:
    assert forwarder.relay is not None
    return forwarder.relay


@pytest.mark.parametrize("key", [None, KEY], ids=["no key", "key"])
async def test_nodes_see_each_other_and_their_messages_are_relayed_unchanged(lab: Lab, key: str | None) -> None:
    forwarder = await lab.forwarder(cluster_key=key)
    a, b = await lab.attached(forwarder, key=key), await lab.attached(forwarder, key=key)
    await a.until(lambda: b.node_id in a.roster)
    written = [a.write(b, payload) for payload in (b"", b"x" * 4_000, b"y" * 5_000, os.urandom(3 << 20), b"z")]
    await b.until(lambda: len(b.got) == len(written))
    assert b.got == written
    answer = b.write(a)
    await a.until(lambda: a.got)
    assert a.got == [answer]
    assert relay_of(forwarder).counters.envelopes == 6
    assert waiting(forwarder)[0] == 0


async def test_message_of_many_large_parts_is_relayed(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, b = await lab.attached(forwarder), await lab.attached(forwarder)
    frames: list[f.Frame] = [f.Reply(n, "T", "b", os.urandom(20_000 + n)) for n in range(200)]
    parts = encode_envelope(f.Envelope(a.node_id, b.node_id, 1, 1, 0, 0, frames))
    a.socket.send_multipart(parts)
    await b.until(lambda: b.got)
    assert b.got == [parts]
    await eventually(lambda: waiting(forwarder) == (0, 0))


async def test_envelope_with_a_forged_source_is_dropped(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, b, c = [await lab.attached(forwarder) for _ in range(3)]
    parts = encode_envelope(f.Envelope(c.node_id, b.node_id, 1, 1, 0, 0, [f.Cancel(1)]))
    a.socket.send_multipart(parts)
    a.write(b)
    await b.until(lambda: b.got)
    assert len(b.got) == 1
    assert relay_of(forwarder).counters.invalid_messages == 1


async def test_sender_is_notified_that_a_destination_is_not_attached(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a = await lab.attached(forwarder)
    stranger = lab.node(forwarder)
    a.write(stranger)
    await a.until(lambda: any(stranger.node_id in roster.gone for roster in a.rosters))
    assert relay_of(forwarder).counters.dropped == {"not attached": 1}


async def test_gossip_is_relayed_to_its_listeners(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, b, c = [await lab.attached(forwarder) for _ in range(3)]
    b.tell(f.Listen(True, [a.node_id], []))
    await eventually(lambda: relay_of(forwarder).listened == 1)
    gossip = encode_gossip(Delta(a.node_id, [os.urandom(10_000)], [(os.urandom(15) + b"x", 1) for _ in range(1_000)]))
    a.socket.send_multipart(gossip)
    await b.until(lambda: b.got)
    assert b.got == [gossip]
    c.hear()
    assert c.got == []


async def test_node_of_another_cluster_is_refused_with_the_reason(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    stranger = lab.node(forwarder)
    stranger.tell(f.Attach(1, 1, "another", 1))
    await stranger.until(lambda: stranger.byes)
    assert stranger.byes[0].code == WireCode.WRONG_CLUSTER
    assert lab.name in stranger.byes[0].text


async def test_node_over_the_limit_is_refused_until_another_leaves(lab: Lab) -> None:
    forwarder = await lab.forwarder(max_peers=2)
    a, b = await lab.attached(forwarder), await lab.attached(forwarder)
    c = lab.node(forwarder)
    c.tell(f.Attach(1, 1, lab.name, 7))
    await c.until(lambda: c.byes)
    assert c.byes[0].code == WireCode.FULL
    a.tell(f.Bye(0, ""))
    await b.until(lambda: b.roster == {b.node_id})
    await c.attach()


async def test_node_that_closes_its_connection_is_gone_for_the_others(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, b = await lab.attached(forwarder), await lab.attached(forwarder)
    await a.until(lambda: b.node_id in a.roster)
    b.socket.close()
    await a.until(lambda: b.node_id not in a.roster)


async def test_killed_process_is_gone_for_the_others(lab: Lab, launch: Launch) -> None:
    forwarder = await lab.forwarder()
    a = await lab.attached(forwarder)
    program = await launch("raw_nodes", endpoint=forwarder.endpoints[0], cluster=lab.name, count=3)
    await program.report("attached")
    await a.until(lambda: len(a.roster) == 4)
    program.kill()
    await a.until(lambda: a.roster == {a.node_id})


async def test_stopped_process_is_dropped_when_zmtp_heartbeats_time_out(lab: Lab, launch: Launch) -> None:
    forwarder = await lab.forwarder()
    a = await lab.attached(forwarder)
    program = await launch("raw_nodes", endpoint=forwarder.endpoints[0], cluster=lab.name, count=1)
    await program.report("attached")
    await a.until(lambda: len(a.roster) == 2)
    await asyncio.sleep(1)  # its last word is a PING now: libzmq forgets the TTL of one that a message follows
    program.signal(signal.SIGSTOP)
    await a.until(lambda: a.roster == {a.node_id})


async def test_process_that_reads_nothing_for_a_while_stays_attached(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, busy = await lab.attached(forwarder), await lab.attached(forwarder)
    await a.until(lambda: busy.node_id in a.roster)
    heard = len(a.rosters)
    await a.until(lambda: len(a.rosters) >= heard + 4)  # a second apart
    assert busy.node_id in a.roster


async def test_idle_process_is_reattached_after_a_brief_disconnection(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a = await lab.attached(forwarder)
    async with new_line() as line:
        line.target = int(forwarder.endpoints[0].rpartition(":")[2])
        busy = lab.node(forwarder, via=line)
        await busy.attach()
        await a.until(lambda: busy.node_id in a.roster)
        assert line.cut() == 1
        await busy.until(lambda: a.write(busy) and busy.got)  # what comes before it is back is dropped
        await a.until(lambda: busy.node_id in a.roster)


async def test_slow_reader_blocks_nobody_and_uses_bounded_memory(lab: Lab) -> None:
    forwarder = await lab.forwarder(zmtp_heartbeat_s=DEADLINE_S)  # or a reader that stays full is disconnected
    a, b, slow = [await lab.attached(forwarder) for _ in range(3)]
    heard = len(slow.rosters)
    payload = os.urandom(1 << 20)
    for number in range(1, 251):  # libzmq takes 100, the forwarder 34, and the kernel's buffers can grow to 36
        a.write(slow, payload, number)
        a.write(b, number=number)
        if not number % 10:
            await b.until(lambda: len(b.got) >= number)  # noqa: B023 - it is over before the next
    assert 0 < waiting(forwarder)[1] <= 34 << 20
    assert relay_of(forwarder).counters.dropped["queue full"] > 50
    got = 0

    async def read_on() -> None:
        nonlocal got
        while waiting(forwarder)[0]:
            slow.hear()
            await asyncio.sleep(0.001)

    await within(read_on())
    await slow.until(lambda: any(roster.whole for roster in slow.rosters[heard:]))  # it may have missed a change
    got = len(slow.got)
    assert slow.roster == {a.node_id, b.node_id, slow.node_id}
    assert [b"".join(parts[1:]) == payload for parts in slow.got] == [True] * got
    await eventually(lambda: waiting(forwarder) == (0, 0))


async def test_small_messages_for_a_slow_reader_are_bounded_too(lab: Lab) -> None:
    forwarder = await lab.forwarder(zmtp_heartbeat_s=DEADLINE_S)  # or a reader that stays full is disconnected
    a, b, slow = [await lab.attached(forwarder) for _ in range(3)]
    number = 0
    while not relay_of(forwarder).counters.dropped["queue full"]:  # libzmq and the kernel have queues of their own
        number += 1
        a.write(slow, b"x" * 2_000, number)
        if not number % 500:
            a.write(b, number=number)
            await b.until(lambda: len(b.got) >= number // 500)  # noqa: B023
    messages, size_bytes = waiting(forwarder)
    assert messages <= 4_096
    assert size_bytes < 33 << 20


async def test_backlog_of_a_node_is_dropped_when_it_leaves(lab: Lab) -> None:
    forwarder = await lab.forwarder()
    a, slow = await lab.attached(forwarder), await lab.attached(forwarder)
    for number in range(1, 161):  # more than it has room for, with what is on its way
        a.write(slow, b"x" * (1 << 20), number)
    await eventually(lambda: waiting(forwarder)[0])
    slow.socket.close()
    await a.until(lambda: slow.node_id not in a.roster)
    await eventually(lambda: waiting(forwarder) == (0, 0))


@pytest.mark.parametrize("theirs", [OTHER_KEY, None], ids=["another", "the user key"])
async def test_node_with_a_wrong_or_missing_key_is_refused_and_logged_once(
    lab: Lab, caplog: pytest.LogCaptureFixture, theirs: str | None
) -> None:
    caplog.set_level(logging.INFO, logger="zmqagents.forwarder")
    forwarder = await lab.forwarder(cluster_key=KEY)
    stranger = lab.node(forwarder, key=theirs)
    with contextlib.suppress(zmq.Again):  # the handshake may fail before the send
        stranger.tell(f.Attach(1, 1, lab.name, 1))
    await eventually(lambda: "no connection with" in caplog.text)
    lines = [record.getMessage() for record in caplog.records if "no connection with" in record.getMessage()]
    # A connection that has closed before its address was read is reported under a placeholder, which counts apart.
    addresses = [line.partition(": ")[0] for line in lines]
    assert len(addresses) == len(set(addresses))
    assert "another cluster key" in lines[0]
    assert KEY not in caplog.text
    stranger.hear()
    assert not stranger.rosters
    assert not relay_of(forwarder).attached


async def test_forwarder_whose_port_is_taken_says_what_to_do(lab: Lab) -> None:
    first = await lab.forwarder()
    with pytest.raises(ConfigError, match=r"--bind tcp://127.0.0.1:\d+: the port is taken"):
        await lab.forwarder(bind=first.endpoints)
    with pytest.raises(ConfigError, match="not an address of this machine"):
        await lab.forwarder(bind=("tcp://192.0.2.1:0",), cluster_key=KEY)


async def test_forwarder_listens_at_several_addresses(lab: Lab) -> None:
    forwarder = await lab.forwarder(bind=("tcp://127.0.0.1:0", "tcp://[::1]:0"))
    a = await lab.attached(forwarder)
    b = lab.node(forwarder, place=1)
    await b.attach()
    await a.until(lambda: b.node_id in a.roster)


async def test_stop_dismisses_the_nodes_and_relays_until_they_have_left(lab: Lab) -> None:
    forwarder = await lab.forwarder(drain_s=3_600)
    a, b = await lab.attached(forwarder), await lab.attached(forwarder)
    stopping = asyncio.ensure_future(forwarder.stop())
    for node in (a, b):
        await node.until(lambda: node.byes)  # noqa: B023
        assert node.byes[0].code == 0
        assert node.roster == set()
    a.write(b)
    await b.until(lambda: b.got)
    assert not stopping.done()
    for node in (a, b):
        node.tell(f.Bye(0, ""))
    await within(stopping)


async def test_stop_ends_after_the_drain_time_though_nodes_stay(lab: Lab) -> None:
    forwarder = await lab.forwarder(drain_s=0.2)
    await lab.attached(forwarder)
    await within(forwarder.stop())
    await within(forwarder.stop())


async def test_restarted_forwarder_is_used_again(lab: Lab) -> None:
    first = await lab.forwarder(drain_s=0)
    a: RawNode = await lab.attached(first)
    await first.stop()
    second = await lab.forwarder(bind=first.endpoints)
    a.rosters.clear()
    await a.attach()
    await eventually(lambda: set(relay_of(second).attached) == {a.node_id})
