"""Where a call goes next, how long it waits, and when it is given up."""

from __future__ import annotations

import math

import pytest

from tests.unit.protocol.agents.wiring import Site, Wiring, keys_at, node_id
from zmqagents.protocol.agents.call_route import MAX_HOPS, RETRY_S, CallRoute, End, RouteWait, Step
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.wire.frames import Error, ErrorCode

PATIENCE_S = 5.0


@pytest.fixture
def caller(wiring: Wiring) -> Site:
    """A node that hosts nothing; nodes 1 and 2 are hosts."""
    site = wiring.join(0)
    wiring.join(1, ["worker"])
    wiring.join(2, ["worker"])
    return site


def way_from(site: Site, key: str, deadline_s: float | None = None) -> CallRoute:
    return CallRoute(site.node.agents, key, None, deadline_s, PATIENCE_S)


def moved_to(name: int) -> Error:
    return Error(1, ErrorCode.MOVED, "", "", node_id(name))


UNKNOWN_THERE = Error(1, ErrorCode.UNDELIVERABLE, "", "", b"")


def test_call_follows_a_redirection(wiring: Wiring, caller: Site) -> None:
    [key] = keys_at(wiring.sites[node_id(1)])
    way = way_from(caller, key)
    assert way.next(0.0) == node_id(1)
    assert way.should_retry(node_id(1), moved_to(2), 0.0)
    assert (way.next(0.0), way.hops) == (node_id(2), 1)


@pytest.mark.parametrize(
    "answer", [moved_to(2), moved_to(9), Error(1, ErrorCode.MOVED, "", "", b"?"), CallFailure.UNDELIVERABLE]
)
def test_call_looks_up_the_agent_again_when_a_node_names_itself_or_nobody(
    wiring: Wiring, caller: Site, answer: Error | CallFailure
) -> None:
    [key] = keys_at(wiring.sites[node_id(1)])
    caller.node.agents.locations.learn(key, node_id(2))
    way = way_from(caller, key)
    assert way.next(0.0) == node_id(2)
    assert way.should_retry(node_id(2), answer, 0.0)
    assert way.next(0.0) == node_id(1)


def test_call_in_a_redirection_loop_pauses_and_starts_again(wiring: Wiring, caller: Site) -> None:
    [key] = keys_at(wiring.sites[node_id(1)])
    way = way_from(caller, key)
    steps: list[Step] = []
    for hop in range(MAX_HOPS):
        steps.append(way.next(0.0))
        assert way.should_retry(node_id(1 + hop % 2), moved_to(2 - hop % 2), 0.0)
    assert steps == [node_id(1), node_id(2)] * 2
    assert (way.next(0.0), way.hops) == (RouteWait(RETRY_S), 0)
    assert way.next(RETRY_S) == node_id(1)


def test_call_that_other_frames_keep_waking_slows_down_in_a_redirection_loop(wiring: Wiring, caller: Site) -> None:
    [key] = keys_at(wiring.sites[node_id(1)])
    way, sent_s = way_from(caller, key), []
    for now_s in (milliseconds / 1_000 for milliseconds in range(2_000)):
        if isinstance(target := way.next(now_s), bytes):
            sent_s.append(now_s)
            way.should_retry(target, moved_to(2 if target == node_id(1) else 1), now_s)
    assert sent_s[MAX_HOPS] < 0.01
    assert sum(now_s >= 1 for now_s in sent_s) <= MAX_HOPS / RETRY_S


def test_node_that_refused_is_asked_again_after_a_while(wiring: Wiring, caller: Site) -> None:
    [key] = keys_at(wiring.sites[node_id(1)])
    way = way_from(caller, key)
    assert way.next(1.0) == node_id(1)
    assert way.should_retry(node_id(1), UNKNOWN_THERE, 1.0)
    assert way.next(1.0) == RouteWait(1.0 + RETRY_S)
    assert way.next(1.0 + RETRY_S) == node_id(1)


def test_wait_for_a_host_excludes_time_spent_awaiting_responses(caller: Site) -> None:
    way = way_from(caller, "clerk/a")
    assert way.next(10.0) == RouteWait(10.0 + PATIENCE_S)
    caller.node.agents.locations.learn("clerk/a", node_id(1))
    assert way.next(14.0) == node_id(1)
    assert way.should_retry(node_id(1), UNKNOWN_THERE, 24.0)
    assert way.next(24.0) == RouteWait(24.0 + RETRY_S)
    assert way.next(25.0 - 0.01) == RouteWait(25.0)
    assert way.next(25.0) is End.NO_HOST


def test_call_keeps_waiting_for_a_connected_peer_whose_record_is_missing(
    caller: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(caller.node.agents, "has_unidentified_peers", lambda: True)
    way = way_from(caller, "clerk/a")
    assert way.next(0.0) == RouteWait(PATIENCE_S)
    assert way.next(PATIENCE_S) == RouteWait(PATIENCE_S + RETRY_S)
    assert way.next(PATIENCE_S + 119.0) == RouteWait(PATIENCE_S + 119.0 + RETRY_S)
    assert way.next(PATIENCE_S + 120.0) is End.NO_HOST


def test_deadline_ends_the_wait_with_a_reason_of_its_own(caller: Site) -> None:
    way = way_from(caller, "clerk/a", deadline_s=2.0)
    assert way.next(0.0) == RouteWait(2.0)
    assert way.next(2.0) is End.LATE


def test_local_agent_admits_the_call_when_its_census_is_complete(wiring: Wiring, caller: Site) -> None:
    host, other = wiring.sites[node_id(1)], wiring.sites[node_id(2)]
    [key] = keys_at(host)
    wiring.hold(host, other)
    way = way_from(host, key)
    assert way.next(wiring.now_s, enter=False) == host.node_id
    assert host.node.agents.activations.get(key) is None
    assert way.next(wiring.now_s) == RouteWait(math.inf)
    wiring.release(host, other)
    wiring.settle()
    assert way.next(wiring.now_s) == host.node_id
    resident = host.node.agents.activations.get(key)
    assert resident is not None
    assert resident.running == 1


def test_call_goes_nowhere_while_nodes_disagree_about_the_policy(wiring: Wiring, caller: Site) -> None:
    wiring.join(3, ["worker"], policy="random")
    assert way_from(caller, "worker/a").next(0.0) is End.CONFLICT
