"""What a node does with a message for an agent: serve, hold or forward it."""

from __future__ import annotations

from typing import Any

import pytest

from tests.unit.protocol.agents.wiring import Site, Wiring, key_that_goes, keys_at, node_id
from tests.unit.protocol.builders import request
from zmqagents.protocol.agents.activations import ActivationState
from zmqagents.protocol.agents.arrivals import HOLD
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import Phase


class Answers(list[Any]):
    """The token of a call made by hand: takes its outcome."""

    def ended(self, peer: bytes, outcome: f.Reply | f.Error | CallFailure) -> None:
        self.append(outcome)


@pytest.fixture
def meeting(wiring: Wiring) -> tuple[Site, Site, Site]:
    """A caller, and two hosts whose link holds everything back, so that a census waits."""
    caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
    wiring.hold(one, two)
    return caller, one, two


class TestHeld:
    def test_call_waits_for_the_census_and_is_served_with_its_remaining_time(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        caller, one, two = meeting
        [key] = keys_at(one)
        one.slow.add(key)
        call = caller.call(key, "a", timeout_s=3.0)
        wiring.settle()
        wiring.pass_time(1.0)
        assert one.state(key) is ActivationState.AWAITED
        assert not one.handled
        wiring.release(one, two)
        wiring.settle()
        [running] = one.running
        assert isinstance(running.frame, f.Request)
        assert running.frame.timeout_ms == pytest.approx(2_000, abs=100)
        one.finish(key)
        wiring.settle()
        assert call.outcomes == ["1:a"]

    def test_expired_call_is_not_served(self, wiring: Wiring, meeting: tuple[Site, Site, Site]) -> None:
        caller, one, two = meeting
        [key] = keys_at(one)
        call = caller.call(key, "a", timeout_s=0.5)
        wiring.hold(caller, one)  # so that its CANCEL comes late
        wiring.release(caller, one)
        wiring.settle()
        wiring.hold(caller, one)
        wiring.pass_time(1.0)
        wiring.release(one, two)
        wiring.settle()
        assert call.outcomes == ["DEADLINE"]
        assert not one.handled

    def test_abandoned_call_is_not_served_and_the_next_one_is(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        caller, one, two = meeting
        [key] = keys_at(one)
        given_up, other = caller.call(key, "a"), caller.call(key, "b")
        wiring.settle()
        caller.cancel(given_up)
        wiring.settle()
        assert len(one.node.served) == 1
        wiring.release(one, two)
        wiring.settle()
        assert one.handled == [(key, "b")]
        assert not one.cancelled
        assert other.outcomes == ["1:b"]

    def test_call_whose_caller_is_gone_is_not_served(self, wiring: Wiring, meeting: tuple[Site, Site, Site]) -> None:
        caller, one, two = meeting
        [key] = keys_at(one)
        caller.call(key, "a")
        wiring.settle()
        wiring.die(caller)
        wiring.release(one, two)
        wiring.settle()
        assert not one.handled
        assert one.state(key) is None

    def test_event_whose_publisher_has_left_meanwhile_is_handled(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        publisher, one, two = meeting
        [key] = keys_at(one)
        publisher.publish("e", key)
        wiring.pass_time(0.1)
        assert publisher.node.is_quiet()
        publisher.node.leave()
        wiring.settle()
        assert (one.node.membership.get(publisher.node_id), one.handled) == (None, [])
        wiring.release(one, two)
        wiring.settle()
        assert one.handled == [(key, "e")]

    def test_event_whose_publisher_has_left_is_dead_lettered_if_its_holder_gives_up(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        publisher, one, _ = meeting
        stays = wiring.join(3)
        [key] = keys_at(one)
        for site in (publisher, stays):
            site.publish(f"of {site.name}", key)
        wiring.pass_time(0.1)
        publisher.node.leave()
        wiring.settle()
        one.node.agents.arrivals.give_up()
        one.work()
        assert one.dead == [("of 0", "its agent's process has stopped")]

    def test_calls_and_events_are_admitted_in_arrival_order(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        caller, one, two = meeting
        [key] = keys_at(one)
        caller.publish("a", key)
        caller.call(key, "b")
        caller.publish("c", key)
        wiring.settle()
        wiring.release(one, two)
        wiring.settle()
        assert one.seen(key) == ["a", "b", "c"]

    def test_agent_whose_home_changes_is_looked_up_at_the_new_home(self, wiring: Wiring) -> None:
        caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
        key = key_that_goes(one, node_id(3))
        wiring.hold(one, two)
        call = caller.call(key, "a")
        caller.publish("b", key)
        wiring.settle()
        assert one.state(key) is ActivationState.AWAITED
        three = wiring.add(3, ["worker"])
        wiring.connect(three, one)
        wiring.connect(three, caller)
        wiring.connect(three, two)
        wiring.settle()
        assert one.state(key) is None
        assert call.outcomes == ["3:a"]
        assert wiring.sent["Disclaim"] == 1
        assert sorted(three.seen(key)) == ["a", "b"]

    def test_local_call_also_waits_for_the_census(self, wiring: Wiring, meeting: tuple[Site, Site, Site]) -> None:
        _, one, two = meeting
        [key] = keys_at(one)
        call = one.call(key, "a")
        wiring.settle()
        assert call.waits
        wiring.release(one, two)
        wiring.settle()
        assert call.outcomes == ["1:a"]


class TestSentOn:
    def test_caller_is_redirected_and_caches_the_location(self, wiring: Wiring) -> None:
        one = wiring.join(1, ["worker"])
        key = key_that_goes(one, node_id(2))
        one.call(key)
        wiring.join(2, ["worker"])
        caller = wiring.join(0)
        first = caller.call(key, "a")
        wiring.settle()
        second = caller.call(key, "b")
        wiring.settle()
        assert first.asked == [node_id(2), node_id(1)]
        assert second.asked == [node_id(1)]

    def test_call_for_a_type_that_nobody_hosts_is_refused(self, wiring: Wiring) -> None:
        caller, one = wiring.join(0), wiring.join(1, ["worker"])
        caller.node.agents.locations.learn("clerk/a", one.node_id)
        call = caller.call("clerk/a")
        wiring.settle()
        assert call.pauses
        assert not call.outcomes
        assert caller.node.agents.locations.target("clerk/a") is None

    def test_response_reaches_a_caller_that_is_considered_dead(self, wiring: Wiring) -> None:
        caller, one, two = wiring.join(0), wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
        [key] = keys_at(two)
        wiring.hold(caller, one)
        wiring.bury(caller, one)
        wiring.settle()  # and so node 1 has refuted its own death by way of node 2
        wiring.hold(caller, two)
        wiring.bury(one, caller)
        wiring.news.clear()
        wiring.connect(caller, one)
        wiring.settle(lambda: caller.node.membership.get(one.node_id) is not None)
        assert one.node.membership.get(caller.node_id) is None
        assert caller.node.call(one.node_id, request(1, key), answers := Answers(), None, wiring.now_s)
        wiring.settle()
        assert [frame.code for frame in answers] == [f.ErrorCode.MOVED]

    def test_undeliverable_event_is_dead_lettered_where_detected_and_finished_for_its_sender(
        self, wiring: Wiring
    ) -> None:
        caller, one = wiring.join(0), wiring.join(1, ["worker"])
        caller.node.agents.locations.learn("clerk/a", one.node_id)
        caller.publish("a", "clerk/a")
        wiring.settle()
        assert one.dead == [("a", "no process hosts its type")]
        assert caller.node.unfinished_events == 0


class TestUnbound:
    def test_pinned_agent_is_served_where_it_is_pinned_without_a_census(self, wiring: Wiring) -> None:
        caller, one, _ = wiring.join(0), wiring.join(1, ["worker"], pinned=["worker/p"]), wiring.join(2, ["worker"])
        call = caller.call("worker/p", "a")
        wiring.settle()
        assert call.outcomes == ["1:a"]
        assert one.state("worker/p") is None
        assert not wiring.sent["Census"]

    def test_pinned_agent_does_not_move_when_its_host_leaves(self, wiring: Wiring) -> None:
        one = wiring.join(1, ["worker"], pinned=["worker/p"])
        wiring.join(2, ["worker"])
        one.call("worker/p", "a")
        one.become(Phase.LEAVING)
        wiring.settle()
        assert not one.evicted
        assert one.node.agents.is_empty

    def test_stateless_type_is_served_by_any_host_without_a_census(self, wiring: Wiring) -> None:
        caller = wiring.join(0)
        sites = [wiring.join(name, ["worker"], policy="round_robin") for name in (1, 2)]
        calls = [caller.call("worker/a", "x") for _ in range(4)]
        wiring.settle()
        assert sorted(outcome for call in calls for outcome in call.outcomes) == ["1:x", "1:x", "2:x", "2:x"]
        assert all(site.state("worker/a") is None for site in sites)
        assert not wiring.sent["Census"]

    def test_stateless_message_that_comes_to_a_host_that_leaves_goes_to_another(self, wiring: Wiring) -> None:
        caller, one = wiring.join(0), wiring.join(1, ["worker"], policy="local_first")
        wiring.join(2, ["worker"], policy="local_first")
        wiring.hold(caller, one)
        calls = [caller.call("worker/a", "x") for _ in range(8)]
        caller.publish("e", "worker/a")
        one.become(Phase.LEAVING)
        wiring.settle()
        wiring.release(caller, one)
        wiring.settle()
        assert {outcome for call in calls for outcome in call.outcomes} == {"2:x"}


class TestEntering:
    def test_local_handler_counts_until_it_has_exited(self, wiring: Wiring) -> None:
        one = wiring.join(1, ["worker"])
        arrivals = one.node.agents.arrivals
        assert arrivals.enter("worker/a", request(1), wiring.now_s) == one.node_id
        resident = one.node.agents.activations.get("worker/a")
        assert resident is not None
        assert resident.running == 1
        arrivals.left("worker/a")
        assert resident.running == 0

    def test_local_call_is_redirected_to_its_agents_host(self, wiring: Wiring) -> None:
        one, two = wiring.join(1, ["worker"]), wiring.join(2, ["worker"])
        [key] = keys_at(two)
        one.node.agents.locations.learn(key, one.node_id)
        assert one.node.agents.arrivals.enter(key, request(1), wiring.now_s) == two.node_id
        assert one.node.agents.locations.target(key) == two.node_id

    def test_no_message_is_admitted_before_the_census_or_without_a_host(
        self, wiring: Wiring, meeting: tuple[Site, Site, Site]
    ) -> None:
        _, one, _ = meeting
        [key] = keys_at(one)
        assert one.node.agents.arrivals.enter(key, request(1), wiring.now_s) is HOLD
        assert not one.node.agents.enter_event(key, wiring.now_s)
        assert one.node.agents.arrivals.enter("clerk/a", request(1), wiring.now_s) is None


def test_late_event_for_a_leaving_node_goes_to_the_next_home(wiring: Wiring) -> None:
    publisher, host = wiring.join(0), wiring.join(1, ["worker"])
    host.node.agents.refuse_events()
    publisher.publish("e", "worker/a")
    wiring.settle()
    assert (host.agents, publisher.node.unfinished_events) == ({}, 1)
    successor = wiring.join(2, ["worker"])
    wiring.die(host)
    wiring.pass_time(0.5)
    assert (successor.seen("worker/a"), publisher.node.unfinished_events) == (["e"], 0)
