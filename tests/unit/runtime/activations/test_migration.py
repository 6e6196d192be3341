"""The states of migrating agents."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any, ClassVar

import pytest

from tests.support.agents import Counter, agent
from tests.support.clusters import endpoint_of, eventually, node_of, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Number
from tests.twins.store import MemoryStore
from tests.unit.runtime.wired import WiredCluster
from zmqagents.runtime.activations import migration as states
from zmqagents.runtime.cluster import membership


class Saving(Counter):
    """Notes each state that is saved."""

    saved: ClassVar[list[str]] = []

    async def save_state(self) -> Mapping[str, Any]:
        self.saved.append(self.id.key)
        return await super().save_state()


async def test_state_is_dropped_when_its_agent_migrates_again_before_creation(wired: WiredCluster) -> None:
    host = await wired.host(Counter)
    running = lifecycle_of(host).running
    assert running is not None
    running.handoff.adopt("counter/a", b'{"total": 5}')
    running.handoff.drop("counter/a")
    await eventually(lambda: not running.tasks)
    assert await within(host.send_message(Number(1), agent("counter", "a"))) == Number(1)


async def test_no_more_states_are_saved_while_many_are_in_transit(
    wired: WiredCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(states, "MAX_IN_TRANSIT_BYTES", 1)
    monkeypatch.setattr(Saving, "saved", [])
    host = await wired.host(Saving, drain_timeout_s=10.0, zmtp_heartbeat_s=10.0)
    for key in "abcde":
        await within(host.send_message(Number(1), agent("saving", key)))
    heir = await wired.host(Saving, zmtp_heartbeat_s=10.0)
    await eventually(lambda: node_of(host).directory.process_count("saving") == 2)
    wired.hub.freeze(node_of(heir).node_id)
    running = lifecycle_of(host).running
    assert running is not None
    stopping = asyncio.ensure_future(host.stop())
    await eventually(lambda: running.node.agents.state_bytes)
    assert len(Saving.saved) == 1
    wired.hub.thaw(node_of(heir).node_id)
    await within(stopping)
    assert sorted(Saving.saved) == ["a", "b", "c", "d", "e"]
    assert not running.handoff.packers


async def test_states_stop_waiting_for_their_turn_once_the_sockets_are_closed(wired, monkeypatch):
    monkeypatch.setattr(states, "MAX_IN_TRANSIT_BYTES", 0)
    running = lifecycle_of(await wired.host(Counter)).running
    running.handoff.pack("counter/a")
    await running.driver.close()
    await eventually(lambda: not running.handoff.packers)


async def test_agent_whose_state_is_too_large_migrates_without_it_and_logs_the_loss(wired, caplog):
    limit_bytes = 1 << 20

    class Hoarder(Counter):
        async def save_state(self):
            return {**await super().save_state(), "hoard": "x" * limit_bytes}

    host = await wired.host(Hoarder, max_message_bytes=limit_bytes)
    await within(host.send_message(Number(5), agent("hoarder")))
    heir = await wired.host(Hoarder)
    await within(host.wait_for_agents("hoarder", 2))
    await within(host.stop())
    assert "the state of hoarder/default is lost on its way to another process: it has 1,048," in caplog.text
    assert await within(heir.send_message(Number(1), agent("hoarder"))) == Number(1)


@pytest.mark.parametrize("registers_late", [False, True])
async def test_state_reaches_a_successor_whose_news_is_in_flight(wired, caplog, registers_late):
    host, caller = await wired.pair(Counter, drain_timeout_s=10.0, zmtp_heartbeat_s=10.0)
    await within(caller.send_message(Number(7), agent("counter")))
    wired.hub.freeze(node_of(host).node_id)
    heir = await wired.host(*[] if registers_late else [Counter], seeds=[endpoint_of(caller)], join_timeout_s=0.1)
    if registers_late:
        await Counter.register(heir, "counter", Counter)
    asyncio.get_running_loop().call_later(0.1, wired.hub.thaw, node_of(host).node_id)
    await within(host.stop())
    assert await within(caller.send_message(Number(0), agent("counter"))) == Number(7)
    assert "the states of" not in caplog.text


async def test_state_reaches_a_successor_that_is_still_joining(wired, monkeypatch):
    host = await wired.host(Counter, drain_timeout_s=10.0)
    await within(host.send_message(Number(7), agent("counter")))
    monkeypatch.setattr(membership.Cluster, "_wait_for_the_others", lambda _: asyncio.sleep(2.0))
    heir = wired.make()
    await Counter.register(heir, "counter", Counter)
    heir.start()
    await eventually(host.peers)
    await within(host.stop())
    assert await within(heir.send_message(Number(0), agent("counter"))) == Number(7)


@pytest.mark.parametrize(("has_store", "has_peer", "waits"), [(0, 1, True), (1, 1, False), (0, 0, False)])
async def test_stop_waits_for_a_successor_only_if_one_could_save_a_state(wired, has_store, has_peer, waits):
    host = await wired.host(Counter, state=MemoryStore() if has_store else None)
    if has_peer:
        await wired.host()
    await within(host.send_message(Number(1), agent("counter")))
    began_s = asyncio.get_running_loop().time()  # virtual
    await within(host.stop())
    assert (asyncio.get_running_loop().time() - began_s) // states.NEWS_S == waits
