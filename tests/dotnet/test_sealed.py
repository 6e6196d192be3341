"""C# and Python members that reach each other only through a sealed forwarder.

unit/SealTests.cs and unit/SealedForwarderTests.cs have the rules, and the faults of a forwarder.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, type_subscription

from tests.dotnet.ledgers import new_site
from tests.dotnet.programs import MARKS, Actor, StartActor
from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, activated, eventually, joined_peers, within
from tests.support.forwarders import Lab, new_lab
from tests.support.messages import Number, Text
from tests.support.ports import free_port
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.forwarder import Forwarder
from zmqagents.keys import forwarder_key, make_key

pytestmark = [*MARKS, pytest.mark.slow]

LARGE_BYTES = 3 << 20


@type_subscription("news")
class Newsreader(RoutedAgent):
    def __init__(self) -> None:
        super().__init__("reads")
        self.got: list[int] = []

    @event
    async def on_number(self, message: Number, ctx: MessageContext) -> None:
        self.got.append(message.value)


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with new_lab() as made:
        yield made


async def sealed_forwarder(lab: Lab, cluster: Cluster, key: str) -> Forwarder:
    return await lab.forwarder(cluster=cluster.name, cluster_key=forwarder_key(key, cluster.name), drain_s=0)


def url_of(forwarder: Forwarder) -> str:
    return forwarder.endpoints[0].replace("tcp://", "sealed://")


def behind_nat(url: str) -> dict[str, Any]:
    """The settings of a Python member whose advertised port leads nowhere."""
    return {"broker_url": url, "advertise": f"127.0.0.1:{free_port()}", "seeds": []}


def record(forwarder: Forwarder, monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """Return all that the forwarder receives from now on."""
    seen = bytearray()
    receive = forwarder.relay.receive

    def recording(sender: bytes, parts: list[Any], now_s: float) -> None:
        seen.extend(b"".join(map(bytes, parts)))
        receive(sender, parts, now_s)

    monkeypatch.setattr(forwarder.relay, "receive", recording)
    return seen


async def call_each_other(python: ZmqAgentRuntime, actor: Actor, text: str) -> None:
    await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
    assert await within(python.send_message(Text(text), agent("sharp"))) == Text(text)
    assert await actor.ask("call", agent="echo/a", content=text) == {"content": text}


async def test_calls_and_events_cross_a_forwarder_that_can_read_none(cluster, lab, start_actor, monkeypatch):
    key = make_key()
    forwarder = await sealed_forwarder(lab, cluster, key)
    seen = record(forwarder, monkeypatch)
    url = url_of(forwarder)
    python = await cluster.host(Echo, Newsreader, cluster_key=key, **behind_nat(url))
    actor = await start_actor(cluster=cluster.name, broker_url=url, cluster_key=key, listen="none", type="sharp")
    await eventually(lambda: joined_peers(python) == 1)

    await call_each_other(python, actor, "salary")
    await call_each_other(python, actor, "salary" * 10_000)  # in a part of its own
    large = Text("salary" * (LARGE_BYTES // 6))
    assert await within(python.send_message(large, agent("sharp"))) == large
    assert await actor.ask("call", agent="echo/a", content="salary", times=LARGE_BYTES // 6) == LARGE_BYTES

    await actor.ask("publish", source="a", first=0, end=50)
    reader = await activated(python, "newsreader/a")
    await eventually(lambda: reader.got == list(range(50)))
    await actor.all_reports("event", 50)
    await python.publish_message(Number(7), TopicId("news", "b"))
    assert (await actor.report("event"))["value"] == {"agent": "sharp/b", "number": 7, "source": "b"}

    assert len(seen) > 4 * LARGE_BYTES
    assert [word for word in (b"salary", b"sharp/", b"sharp-0", b"newsreader") if word in seen] == []
    assert "refused" not in actor.stderr


async def test_forwarder_sees_one_size_for_all_short_responses(cluster, lab, start_actor, monkeypatch):
    key = make_key()
    forwarder = await sealed_forwarder(lab, cluster, key)
    url = url_of(forwarder)
    await start_actor(cluster=cluster.name, broker_url=url, cluster_key=key, listen="none", type="sharp")
    [sharp] = forwarder.relay.attached
    python = await cluster.host(cluster_key=key, **behind_nat(url))
    await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
    sizes = []
    receive = forwarder.relay.receive

    def measuring(sender, parts, now_s):
        if sender == sharp:
            sizes.append(sum(map(len, parts)))
        receive(sender, parts, now_s)

    monkeypatch.setattr(forwarder.relay, "receive", measuring)
    for length in range(1, 21):
        await within(python.send_message(Text("x" * length), agent("sharp")))
    assert max(map(sizes.count, sizes)) >= 20


async def test_member_uses_a_sealed_and_a_plain_forwarder_at_once(cluster, lab, start_actor):
    key = make_key()
    sealed = url_of(await sealed_forwarder(lab, cluster, key))
    [plain] = (await lab.forwarder(cluster=cluster.name, cluster_key=key, drain_s=0)).endpoints
    both = f"{plain},{sealed}"
    await start_actor(cluster=cluster.name, broker_url=both, cluster_key=key, listen="none", type="sharp")

    for url in (sealed, plain):
        python = await cluster.host(cluster_key=key, **behind_nat(url))
        await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
        assert await within(python.send_message(Text("both"), agent("sharp"))) == Text("both")
        await within(python.stop())  # two that share no forwarder would report each other as dead


async def test_calls_succeed_while_the_key_is_rotated(cluster: Cluster, lab: Lab, start_actor: StartActor) -> None:
    old, new = make_key(), make_key()
    forwarder = await sealed_forwarder(lab, cluster, old)
    url = url_of(forwarder)

    async def replace_forwarder_keys(*keys: str) -> None:
        await forwarder.replace_keys(*(forwarder_key(key, cluster.name) for key in keys))

    # The C# process is one round ahead. It dials with its second key, and seals with Python's second.
    await replace_forwarder_keys(old, new)
    python = await cluster.host(Echo, cluster_key=old, other_cluster_key=new, **behind_nat(url))
    keys = {"cluster_key": new, "other_cluster_key": old}
    actor = await start_actor(cluster=cluster.name, broker_url=url, listen="none", type="sharp", **keys)
    await call_each_other(python, actor, "second round")

    await replace_forwarder_keys(new, old)  # both have to dial again, with their other key
    await eventually(lambda: len(forwarder.relay.attached) == 2)
    await call_each_other(python, actor, "after the forwarder's turn")

    await within(python.stop())  # it would be two rounds behind
    await replace_forwarder_keys(new)
    last = await start_actor(cluster=cluster.name, broker_url=url, listen="none", cluster_key=new, type="last")
    assert await actor.ask("call", agent="last/a", content="third round") == {"content": "third round"}
    assert await last.ask("call", agent="sharp/a", content="third round") == {"content": "third round"}


async def test_service_takes_a_sealed_forwarder_from_its_configuration(cluster, lab, start_service):
    key = make_key()
    url = url_of(await sealed_forwarder(lab, cluster, key))
    section = {"ZmqAgents__BrokerUrl__0": url, "ZmqAgents__ClusterKey": key, "ZmqAgents__Listen": "none"}
    await start_service(environment=section)
    python = await cluster.host(cluster_key=key, **behind_nat(url))

    await python.wait_for_agents("orders", timeout_s=DEADLINE_S)
    assert await within(python.send_message("keyed", AgentId("orders", "a"))) == "archive"


async def test_durable_agent_reaches_its_sidecar_through_a_sealed_forwarder(lab, tmp_path_factory, tmp_path):
    key = make_key()
    async with new_site(tmp_path_factory, tmp_path) as site:
        url = url_of(await sealed_forwarder(lab, site.cluster, key))
        site.network |= {"broker_url": url, "cluster_key": key}
        site.for_sharps["listen"] = "none"
        await site.start_caller(**behind_nat(url))
        await asyncio.gather(site.python("sidecar", **behind_nat(url)), site.sharp())
        await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)

        assert [await site.ask("add", text) for text in "ab"] == ["1", "2"]
        await site.reads("a,b")


@pytest.mark.parametrize("runtime", ["mono"])
async def test_mono_refuses_a_sealed_forwarder_at_the_start(cluster: Cluster, start_actor: StartActor) -> None:
    url = f"sealed://127.0.0.1:{free_port()}"
    actor = await start_actor(waits=False, cluster=cluster.name, broker_url=url, cluster_key=make_key())

    text = (await actor.report("refused"))["value"]
    assert "needs AesGcm" in text
    assert "run this program on .NET 8 or later" in text
