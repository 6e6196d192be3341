"""Large bytes and arrays travel raw between processes. Whatever keeps such a message gets its plain JSON."""

import asyncio
import base64

import pytest
from autogen_core import AgentId, TopicId, UnknownPayload

from tests.support.clusters import other_program, within
from tests.support.forwarders import new_lab
from tests.support.scanners import Blob, digest, exchange, host_scanner, messages
from zmqagents.protocol.wire import attached

SCANNER = AgentId("scanner", "default")


@pytest.mark.slow
@pytest.mark.parametrize("path", ["direct", "forwarded"])
async def test_calls_parts_and_events_arrive_raw_in_both_directions(cluster, launch, monkeypatch, path):
    unpacked = []
    read_header = attached._read_header
    monkeypatch.setattr(attached, "_read_header", lambda header: unpacked.append(1) or read_header(header))
    async with new_lab() as lab, other_program() as unreachable:
        settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback"}
        if path == "forwarded":
            [endpoint] = (await lab.forwarder(cluster=cluster.name)).endpoints
            settings |= {"broker_url": endpoint, "advertise": unreachable.removeprefix("tcp://")}
        await host_scanner(here := await cluster.host(**settings), "here")
        there = await launch("scanner", seeds=cluster.endpoints() if path == "direct" else [], **settings)
        await there.report("started")
        expected = [list(map(digest, messages()))] * 3

        assert await within(exchange(here, "there")) == expected
        assert await there.ask("exchange") == expected
        assert [peer.path == "forwarded" for peer in here.peers()] == [path == "forwarded"]
        assert unpacked


async def test_job_and_stored_event_arrive(cluster, store, there):
    await host_scanner(there, "scanner")
    here = await cluster.host(state=store)
    await within(here.wait_for_agents("scanner", 1))
    sent = messages()[1::2]

    for message in sent:
        assert digest(await within((await here.submit(message, SCANNER)).result())) == digest(message)
        await within(here.publish_message(message, TopicId("scanner", "default"), durable=True))

    assert await within(here.send_message(len(sent), SCANNER)) == list(map(digest, sent))


async def test_caller_without_the_class_gets_the_json(cluster):
    host, caller = await cluster.pair()
    await host_scanner(host, "scanner")
    plain = UnknownPayload("Blob", "application/json", b'{"content":"%b"}' % base64.b64encode(bytes(100_000)))

    assert await within(caller.send_message(plain, SCANNER)) == plain


async def test_burst_of_calls_whose_base64_alone_makes_them_large_stays_within_the_windows(cluster):
    host, caller = await cluster.pair()
    await host_scanner(host, "scanner")
    large, medium = Blob(bytes(3_500_000)), Blob(bytes(2_000_000))
    calls = (caller.send_message(message, SCANNER) for message in [large, medium] * 12)

    assert await within(asyncio.gather(*calls)) == [large, medium] * 12
