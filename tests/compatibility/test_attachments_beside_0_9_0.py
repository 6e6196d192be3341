"""Large bytes and arrays travel raw between members of this release, and as Base64 to and from release 0.9.0."""

import pytest

from tests.support.clusters import other_program, within
from tests.support.forwarders import new_lab
from tests.support.processes import ROOT
from tests.support.scanners import digest, exchange, host_scanner, messages
from zmqagents.protocol.wire import attached

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize("path", ["direct", "forwarded"])
@pytest.mark.parametrize("is_old", [True, False], ids=["0.9.0", "current"])
async def test_calls_parts_and_events_arrive_in_both_directions(cluster, launch, package_of, monkeypatch, is_old, path):
    unpacked = []
    read_header = attached._read_header
    monkeypatch.setattr(attached, "_read_header", lambda header: unpacked.append(1) or read_header(header))
    async with new_lab() as lab, other_program() as unreachable:
        settings = {"cluster": cluster.name, "discovery": "none", "listen": "loopback"}
        if path == "forwarded":
            [endpoint] = (await lab.forwarder(cluster=cluster.name)).endpoints
            settings |= {"broker_url": endpoint, "advertise": unreachable.removeprefix("tcp://")}
        await host_scanner(here := await cluster.host(**settings), "here")
        seeds = cluster.endpoints() if path == "direct" else []
        there = await launch("scanner", source=package_of("0.9.0") if is_old else ROOT, seeds=seeds, **settings)
        await there.report("started")
        expected = [list(map(digest, messages()))] * 3

        assert await within(exchange(here, "there")) == expected
        assert await there.ask("exchange") == expected
        assert [peer.path == "forwarded" for peer in here.peers()] == [path == "forwarded"]
        assert bool(unpacked) is not is_old
