"""A sender's cache of agent locations."""

from __future__ import annotations

from unittest import mock

import pytest

from tests.unit.protocol.agents.wiring import Wiring, key_that_goes, keys_at, node_id
from zmqagents.protocol.agents import locations
from zmqagents.protocol.agents.locations import LocationCache
from zmqagents.protocol.wire.records import Phase


def of(wiring: Wiring) -> LocationCache:
    """The locations of the site named 0."""
    return wiring.sites[node_id(0)].node.agents.locations


@pytest.fixture
def meeting(wiring: Wiring) -> Wiring:
    """A caller, 0, and two hosts, 1 and 2."""
    wiring.join(0)
    wiring.join(1, ["worker"])
    wiring.join(2, ["worker"])
    return wiring


def test_agent_of_a_type_without_hosts_has_no_target(wiring: Wiring) -> None:
    wiring.join(0)
    assert of(wiring).target("worker/a") is None


def test_first_target_is_the_home_and_is_kept_when_the_home_changes(wiring: Wiring) -> None:
    wiring.join(0)
    host = wiring.join(1, ["worker"])
    key = key_that_goes(host, node_id(2))
    assert of(wiring).target(key) == node_id(1)
    wiring.join(2, ["worker"])
    assert wiring.sites[node_id(0)].node.directory.home(key) == node_id(2)
    assert of(wiring).target(key) == node_id(1)


def test_learned_location_is_kept_until_it_is_forgotten(meeting: Wiring) -> None:
    [key] = keys_at(meeting.sites[node_id(1)])
    of(meeting).learn(key, node_id(2))
    assert of(meeting).target(key) == node_id(2)
    of(meeting).forget(key)
    assert of(meeting).target(key) == node_id(1)


def test_locations_on_a_node_that_is_gone_are_dropped(meeting: Wiring) -> None:
    [key] = keys_at(meeting.sites[node_id(2)])
    assert of(meeting).target(key) == node_id(2)
    meeting.die(meeting.sites[node_id(2)])
    assert of(meeting).target(key) == node_id(1)


def test_home_asks_its_entries_first(meeting: Wiring) -> None:
    one = meeting.sites[node_id(1)]
    [key] = keys_at(one)
    one.node.agents.claims._entries[key] = node_id(2)
    assert one.node.agents.locations.target(key) == node_id(2)


def test_cache_of_locations_is_bounded(meeting: Wiring) -> None:
    with mock.patch.object(locations, "MAX_KNOWN", 3):
        for number in range(10):
            of(meeting).learn(f"worker/{number}", node_id(1))
            assert len(of(meeting)._known) <= 3


def test_locations_of_a_type_are_dropped_when_its_policy_changes(meeting: Wiring) -> None:
    of(meeting).learn("worker/a", node_id(1))
    of(meeting).learn("workers/a", node_id(1))
    of(meeting).type_changed("worker")
    assert list(of(meeting)._known) == ["workers/a"]


def test_messages_of_a_stateless_type_are_balanced_and_not_cached(wiring: Wiring) -> None:
    wiring.join(0)
    for name in (1, 2):
        wiring.join(name, ["worker"], policy="round_robin")
    of(wiring).learn("worker/a", node_id(1))
    assert {of(wiring).target("worker/a") for _ in range(4)} == {node_id(1), node_id(2)}
    assert not of(wiring)._known


def test_last_host_keeps_its_agents_while_it_leaves(wiring: Wiring) -> None:
    host = wiring.join(1, ["worker"])
    host.become(Phase.LEAVING)
    assert host.node.agents.locations.target("worker/a") == node_id(1)
    assert host.node.agents.locations.target("clerk/a") is None
