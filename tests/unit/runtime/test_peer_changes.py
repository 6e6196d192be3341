"""``peer_changes()`` reports each process that is there, joins or is gone."""

import asyncio
from unittest.mock import Mock

import pytest

from tests.support.agents import Echo
from tests.support.clusters import eventually, node_of, within
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.runtime.cluster import membership


async def next_of(changes):
    peer, is_up = await within(anext(changes))
    return peer.instance_id, is_up


async def test_present_joining_leaving_and_killed_peers_are_reported_until_the_stop(wired):
    first, _, watcher = [await wired.host(instance_id=name) for name in ("first", "stays", "watcher")]
    changes = watcher.peer_changes()
    assert [await next_of(changes), await next_of(changes)] == [("first", True), ("stays", True)]
    await wired.host(instance_id="guest", guest=True)
    second = await wired.host(instance_id="second")
    assert await next_of(changes) == ("second", True)
    await first.stop()
    assert await next_of(changes) == ("first", False)
    wired.kill(second)
    assert await next_of(changes) == ("second", False)
    last, _ = await within(asyncio.gather(anext(changes, "ended"), watcher.stop()))
    assert last == "ended"


async def test_peer_is_reported_once_its_agents_can_be_found(wired):
    watcher = await wired.host()
    joining = asyncio.create_task(wired.host(Echo))
    await next_of(watcher.peer_changes())
    assert node_of(watcher).directory.hosts("echo")
    await joining


async def test_slow_reader_sees_a_restart_as_a_departure_and_then_an_arrival(wired):
    watcher, box = await wired.host(), await wired.host(instance_id="box")
    changes = watcher.peer_changes()
    await next_of(changes)
    await box.stop()
    await eventually(lambda: not watcher.peers())
    await box.start()
    assert [await next_of(changes), await next_of(changes)] == [("box", False), ("box", True)]


async def test_runtime_must_be_started(wired):
    with pytest.raises(RuntimeNotStartedError):
        await anext(wired.make().peer_changes())


async def test_arrival_describes_no_other_peer_again(wired, monkeypatch):
    _, watcher = await wired.host(instance_id="old"), await wired.host()
    changes = watcher.peer_changes()
    await next_of(changes)
    info_of = Mock(wraps=membership.info_of)
    monkeypatch.setattr(membership, "info_of", info_of)
    await wired.host(instance_id="new")
    assert await next_of(changes) == ("new", True)
    assert [call.args[0].instance_id for call in info_of.call_args_list] == ["new"]


async def test_departure_names_the_types_that_a_peer_has_registered_since_its_arrival(wired):
    box, watcher = await wired.host(), await wired.host()
    changes = watcher.peer_changes()
    await next_of(changes)
    departure = asyncio.ensure_future(anext(changes))
    await Echo.register(box, "late", Echo)
    await eventually(lambda: watcher.peers()[0].agent_types)
    wired.kill(box)
    peer, is_up = await within(departure)
    assert (peer.agent_types, is_up) == (("late",), False)
