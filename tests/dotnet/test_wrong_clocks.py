"""Behind a sealed forwarder, no call from or to C# hangs if the clocks come to differ.

Only the difference matters, so moving the clock of all Python members is the same as moving that of C#.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from autogen_core.exceptions import UndeliverableException

from tests.dotnet.programs import MARKS, StartActor
from tests.dotnet.test_sealed import behind_nat, call_each_other, sealed_forwarder, url_of
from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, endpoint_of, eventually, joined_peers, within
from tests.support.forwarders import new_lab
from tests.support.messages import Text
from zmqagents._platform import environment
from zmqagents.errors import PeerLost
from zmqagents.keys import make_key

pytestmark = [*MARKS, pytest.mark.slow]

KEY = make_key()


class Clock(environment.Environment):
    off_s = 0

    def wall_us(self) -> int:
        return super().wall_us() + self.off_s * 1_000_000


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    """The clock of the Python members."""
    made = Clock()
    monkeypatch.setattr(environment, "current", made)
    return made


@pytest.fixture
async def url(cluster: Cluster) -> AsyncIterator[str]:
    async with new_lab() as lab:
        yield url_of(await sealed_forwarder(lab, cluster, KEY))


async def test_calls_fail_while_the_clocks_differ(
    clock: Clock, cluster: Cluster, url: str, start_actor: StartActor
) -> None:
    python = await cluster.host(Echo, cluster_key=KEY, **behind_nat(url))
    other = await cluster.host(cluster_key=KEY, **behind_nat(url))
    actor = await start_actor(cluster=cluster.name, broker_url=url, cluster_key=KEY, listen="none", type="sharp")
    await call_each_other(python, actor, "before")
    await eventually(lambda: joined_peers(other) == 2)

    clock.off_s = 400
    await actor.tell("call", agent="echo/a", content="meanwhile")
    calls = [one.send_message(Text("meanwhile"), agent("sharp")) for one in (python, other)]
    for outcome in await within(asyncio.gather(*calls, return_exceptions=True)):
        assert isinstance(outcome, PeerLost | UndeliverableException)
    assert (await actor.report("call"))["value"]["error"] == "PeerLostException"

    clock.off_s = 0
    await call_each_other(python, actor, "afterwards")


async def test_call_names_the_clock_if_a_neighbour_keeps_its_host_a_member(
    clock: Clock, cluster: Cluster, url: str, start_actor: StartActor
) -> None:
    seed = endpoint_of(await cluster.host(cluster_key=KEY))
    python = await cluster.host(Echo, cluster_key=KEY, **behind_nat(url) | {"seeds": [seed]})
    actor = await start_actor(
        cluster=cluster.name, broker_url=url, seeds=seed, cluster_key=KEY, listen="none", type="sharp"
    )
    await call_each_other(python, actor, "before")

    clock.off_s = 400
    assert (await actor.ask("call", agent="echo/a", content="sent"))["error"] == "PeerLostException"
    held = await actor.ask("call", agent="echo/a", content="held")
    assert held["error"] == "UndeliverableException"
    assert "differs from this host's" in held["text"]

    clock.off_s = 0
    assert await actor.ask("call", agent="echo/a", content="afterwards") == {"content": "afterwards"}
