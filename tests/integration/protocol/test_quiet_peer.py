"""A peer built from SPEC.md alone is a member like any other, and its death is detected."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, endpoint_of, eventually, joined_peers, within
from tests.support.messages import Text
from tests.support.processes import Launch
from tests.support.timeouts import DEADLINE_S
from zmqagents import PeerLost

pytestmark = pytest.mark.integration


async def test_plain_pyzmq_and_msgpack_peer_is_called_by_all_and_calls_back(cluster: Cluster, launch: Launch) -> None:
    first, second = await cluster.pair(Echo, insecure_lan=True)
    stranger = await launch("minimal_peer", cluster=cluster.name, seed=endpoint_of(first))
    for runtime in (first, second):  # it has dialled the first alone
        await runtime.wait_for_agents("clerk", 1, DEADLINE_S)
        assert await within(runtime.send_message(Text("hello"), agent("clerk"))) == Text("HELLO")
    assert (await stranger.report("answered"))["value"] == "from a stranger"


async def test_call_to_a_killed_undiallable_member_ends_and_the_member_is_removed(
    cluster: Cluster, launch: Launch
) -> None:
    first, second = await cluster.pair(Echo, insecure_lan=True)
    stranger = await launch("minimal_peer", cluster=cluster.name, seed=endpoint_of(first))
    for runtime in (first, second):
        await runtime.wait_for_agents("clerk", 1, DEADLINE_S)
        assert await within(runtime.send_message(Text("hello"), agent("clerk"))) == Text("HELLO")
    calls = [asyncio.ensure_future(runtime.send_message(Text("wait"), agent("clerk"))) for runtime in (first, second)]
    await stranger.all_reports("waiting", 2)
    stranger.kill()
    outcomes = await within(asyncio.gather(*calls, return_exceptions=True))
    assert [type(outcome) for outcome in outcomes] == [PeerLost, PeerLost]
    await eventually(lambda: joined_peers(first) == joined_peers(second) == 1)
