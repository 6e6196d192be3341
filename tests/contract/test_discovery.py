"""The Discovery contract: the in-memory twin and mDNS pass the same tests."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from tests.contract.transports import eventually
from tests.twins.discovery import MemoryDiscovery, MemoryNetwork
from tests.unit.discovery.seen import Seen, advertisement, random_cluster
from zmqagents.discovery import Advertisement, Discovery
from zmqagents.discovery import mdns as mdns_module
from zmqagents.discovery.mdns import MdnsDiscovery
from zmqagents.errors import ConfigError

PATIENCE_S = 1.0
"""On a busy machine, answers may take longer than the silence after which mDNS expects no more."""


class Neighbourhood:
    """Discoveries that can see each other; all are stopped at the end."""

    def __init__(self, make: Callable[[], Discovery]) -> None:
        self.cluster = random_cluster()
        self._make = make
        self._made: list[Discovery] = []

    def make(self) -> Discovery:
        self._made.append(self._make())
        return self._made[-1]

    async def join(self, own: Advertisement) -> tuple[Discovery, Seen]:
        discovery, seen = self.make(), Seen()
        await discovery.start(own, seen)
        return discovery, seen

    def advertisement(self, *endpoints: str) -> Advertisement:
        return advertisement(self.cluster, *endpoints)

    async def stop(self) -> None:
        await asyncio.gather(*(discovery.stop() for discovery in self._made))


@pytest.fixture(params=["memory", pytest.param("mdns", marks=pytest.mark.integration)])
async def hood(request: pytest.FixtureRequest) -> AsyncIterator[Neighbourhood]:
    network = MemoryNetwork()
    neighbourhood = Neighbourhood(
        (lambda: MemoryDiscovery(network))
        if request.param == "memory"
        else (lambda: MdnsDiscovery(settle_s=PATIENCE_S))
    )
    yield neighbourhood
    await neighbourhood.stop()
    assert asyncio.all_tasks() == {asyncio.current_task()}


async def test_existing_peers_are_discovered_once_settled(hood: Neighbourhood, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mdns_module, "QUIET_S", PATIENCE_S)
    peers = [hood.advertisement(f"tcp://127.0.0.1:{port}") for port in (1, 2, 3)]
    for peer in peers:
        await hood.join(peer)
    discovery, seen = await hood.join(hood.advertisement())
    await discovery.settled()
    assert sorted(seen.endpoints) == ["tcp://127.0.0.1:1", "tcp://127.0.0.1:2", "tcp://127.0.0.1:3"]
    assert {peer.node_id for peer in peers} == set(seen.node_ids)


async def test_later_peer_is_discovered(hood: Neighbourhood) -> None:
    _discovery, seen = await hood.join(hood.advertisement())
    late = hood.advertisement("tcp://127.0.0.1:7", "tcp://[::1]:8")
    await hood.join(late)
    assert (await seen.node(late)).endpoints == late.endpoints


async def test_own_node_and_other_clusters_are_not_discovered(hood: Neighbourhood) -> None:
    own, peer = hood.advertisement(), hood.advertisement()
    await hood.join(advertisement(random_cluster()))
    _discovery, seen = await hood.join(own)
    await hood.join(advertisement(random_cluster()))
    await hood.join(peer)
    await seen.node(peer)
    assert seen.node_ids == [peer.node_id]


async def test_processes_of_another_cluster_are_reported_as_a_clue(hood: Neighbourhood) -> None:
    other = f"{hood.cluster}-2"
    for port in (1, 2):
        await hood.join(advertisement(other, f"tcp://127.0.0.1:{port}"))
    discovery, _seen = await hood.join(hood.advertisement())
    await eventually(lambda: f"2 processes were found in cluster {other!r}" in discovery.clues(), "clue")


async def test_node_without_endpoints_discovers_but_is_not_discoverable(hood: Neighbourhood) -> None:
    shy = Advertisement(hood.cluster, advertisement("x").node_id, "shy", ())
    peer = hood.advertisement()
    _discovery, seen = await hood.join(peer)
    _shy_discovery, shy_seen = await hood.join(shy)
    await shy_seen.node(peer)
    late = hood.advertisement("tcp://127.0.0.1:9")
    await hood.join(late)
    await seen.node(late)
    assert seen.node_ids == [late.node_id]


async def test_two_nodes_with_the_same_name_both_keep_working(hood: Neighbourhood) -> None:
    twin = hood.advertisement("tcp://127.0.0.1:1")
    _first, first_seen = await hood.join(twin)
    _second, second_seen = await hood.join(Advertisement(hood.cluster, twin.node_id, "twin", ("tcp://127.0.0.1:2",)))
    peer = hood.advertisement()
    _third, third_seen = await hood.join(peer)
    await first_seen.node(peer)
    await second_seen.node(peer)
    await third_seen.node(twin)


async def test_stopped_node_neither_discovers_nor_is_discovered(hood: Neighbourhood) -> None:
    gone, stays, newcomer = hood.advertisement(), hood.advertisement(), hood.advertisement()
    discovery, gone_seen = await hood.join(gone)
    _other, stays_seen = await hood.join(stays)
    await stays_seen.node(gone)
    await discovery.stop()
    shown = len(gone_seen.sightings)
    third, newcomer_seen = await hood.join(newcomer)
    await third.settled()
    await stays_seen.node(newcomer)
    await newcomer_seen.node(stays)
    assert newcomer_seen.node_ids == [stays.node_id]
    assert len(gone_seen.sightings) == shown


async def test_abruptly_closed_node_is_not_discovered_by_newcomers(hood: Neighbourhood) -> None:
    discovery, _seen = await hood.join(hood.advertisement("tcp://127.0.0.1:1"))
    discovery.close_now()
    newcomer, seen = await hood.join(hood.advertisement())
    await newcomer.settled()
    assert seen.sightings == []


async def test_stop_is_idempotent_and_legal_before_start(hood: Neighbourhood) -> None:
    discovery = hood.make()
    await discovery.stop()
    await discovery.stop()
    started, _seen = await hood.join(hood.advertisement())
    await asyncio.gather(started.stop(), started.stop())
    await started.settled()


async def test_discovery_is_started_once(hood: Neighbourhood) -> None:
    discovery, _seen = await hood.join(hood.advertisement())
    with pytest.raises(RuntimeError, match="create a new one"):
        await discovery.start(hood.advertisement(), Seen())
    await discovery.stop()
    with pytest.raises(RuntimeError, match="create a new one"):
        await discovery.start(hood.advertisement(), Seen())


async def test_start_that_is_cancelled_at_any_step_leaves_nothing_behind(hood: Neighbourhood) -> None:
    for steps in range(12):
        own = hood.advertisement()
        start = asyncio.create_task(hood.make().start(own, Seen()))
        for _turn in range(steps):
            await asyncio.sleep(0)
        start.cancel()
        await asyncio.gather(start, return_exceptions=True)
        if start.cancelled():
            last, newcomer_seen = await hood.join(hood.advertisement())
            await last.settled()
            assert own.node_id not in newcomer_seen.node_ids
            await last.stop()


async def test_advertisement_that_cannot_be_dialled_is_refused_at_start(hood: Neighbourhood) -> None:
    discovery = hood.make()
    with pytest.raises(ConfigError, match="endpoint"):
        await discovery.start(hood.advertisement("127.0.0.1:5555"), Seen())
