"""Agents that can't get to their next host hold no message for ever."""

from dataclasses import replace

import pytest

from tests.unit.protocol.agents.wiring import QUIET, STEP_S, Wiring, active_at, key_that_goes, keys_at, node_id
from zmqagents.protocol.agents import migration
from zmqagents.protocol.agents.activations import ActivationState
from zmqagents.protocol.agents.migration import MAX_RETRYING_S
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.records import AppVersion, Phase

WAIT_S = 10.0
LIMITS = replace(QUIET, reach_wait_s=WAIT_S)
NOTICED_S = 6.0  # that a member is out of reach
HEALED_S = 3.0


class Move:
    """An agent on ``old`` that has yet to be packed for ``new``, and a caller that knows where it is."""

    def __init__(self):
        wiring = self.wiring = Wiring()
        self.caller = wiring.join(0, limits=LIMITS)
        self.old = wiring.join(1, ["worker"], policy="rebalance", limits=LIMITS)
        self.key = key_that_goes(self.old, node_id(2))
        self.caller.call(self.key, "first")
        wiring.settle()
        self.old.stuck_packing.add(self.key)
        self.new = wiring.join(2, ["worker"], policy="rebalance", limits=LIMITS)
        self.old.stuck_packing.clear()
        wiring.pass_time(STEP_S)

    def lose(self, what):
        """Part the hosts, so that they lose the ``connection`` beforehand, the ``adopt``, or its ``response``."""
        if what == "connection":
            self.wiring.part(self.old, self.new)
        self.old.pack(self.key)
        if what == "response":
            self.wiring.settle(until=lambda: self.key in self.new.agents)
        self.wiring.part(self.old, self.new)

    def heal(self):
        self.wiring.connect(self.old, self.new)
        self.wiring.pass_time(HEALED_S)


@pytest.fixture
def move():
    return Move()


def test_agent_that_was_never_sent_serves_again_and_moves_later(move):
    move.lose("connection")
    move.caller.publish("event", move.key)
    call = move.caller.call(move.key, "call")
    move.wiring.pass_time(NOTICED_S)
    assert call.outcomes == ["1:call"]
    for _ in range(10):
        move.wiring.pass_time(0.3)
        assert move.old.state(move.key) is ActivationState.ACTIVE
    move.heal()
    assert (active_at(move.wiring, move.key), move.new.seen(move.key)) == ([2], ["first", "event", "call"])


def test_agent_that_keeps_being_refused_serves_again(move):
    arrivals = move.new.node.agents.arrivals
    arrivals._adopt = lambda peer, frame: arrivals._refuse(peer, frame.call_id, frame.agent, None)
    move.old.pack(move.key)
    call = move.caller.call(move.key, "call")
    move.wiring.pass_time(MAX_RETRYING_S + 0.5)
    assert call.outcomes == ["1:call"]
    del arrivals._adopt
    move.wiring.pass_time(HEALED_S)
    assert move.new.seen(move.key) == ["first", "call"]


def test_agent_that_serves_again_is_claimed_again(move):
    move.new.node.agents.claims.disclaimed(move.old.node_id, f.Disclaim(move.key))
    move.old.node.pending.has_capacity = lambda *_: False
    move.old.pack(move.key)
    move.wiring.pass_time(MAX_RETRYING_S + 0.5)
    call = move.new.call(move.key, "call")
    move.wiring.settle()
    assert (call.outcomes, active_at(move.wiring, move.key)) == (["1:call"], [1])


@pytest.mark.parametrize("lost", ["adopt", "response"])
class TestAgentThatMayHaveArrived:
    def test_its_messages_expire_unhandled_and_it_keeps_its_state(self, move, lost):
        move.lose(lost)
        calls = [site.call(move.key, "call") for site in (move.caller, move.old)]
        move.caller.publish("event", move.key)
        move.wiring.pass_time(WAIT_S)
        assert [call.outcomes for call in calls] == [[], []]
        move.wiring.pass_time(NOTICED_S)
        assert [call.outcomes for call in calls] == [["DEADLINE"], ["UNREACHABLE"]]
        assert ([name for name, _ in move.old.dead], move.caller.node.unfinished_events) == (["event"], 0)
        move.heal()
        assert (active_at(move.wiring, move.key), move.new.seen(move.key)) == ([2], ["first"])

    def test_later_messages_wait_their_own_time(self, move, lost):
        move.lose(lost)
        move.wiring.pass_time(WAIT_S + NOTICED_S)
        move.caller.publish("event", move.key)
        calls = [site.call(move.key, "call") for site in (move.caller, move.old)]
        move.wiring.pass_time(WAIT_S - HEALED_S)
        move.heal()
        assert [call.outcomes for call in calls] == [["2:call"], ["2:call"]]
        assert sorted(move.new.seen(move.key)) == ["call", "call", "event", "first"]


def test_later_stored_event_follows_an_expired_one_into_the_store(move):
    move.old.node.agents.routes.is_stored = lambda event: event.message_id != "plain"
    move.lose("adopt")
    move.caller.publish("early", move.key)
    move.wiring.pass_time(WAIT_S)
    for name in ("plain", "late"):
        move.caller.publish(name, move.key)
    move.wiring.pass_time(NOTICED_S)
    assert [name for name, _ in move.old.dead] == ["early", "late"]


def test_agent_serves_again_once_a_message_has_waited_in_vain_for_a_newer_host(wiring):
    wiring.join(0)  # without a member that reaches both, they would take each other for dead
    old = wiring.join(1, ["worker"], release=AppVersion(frozenset({"Text"}), 1, True), limits=LIMITS)
    key = key_that_goes(old, node_id(2))
    old.call(key, "first")
    new = wiring.join(2, ["worker"], release=AppVersion(frozenset({"Text", "New"}), 1, True), limits=LIMITS)
    wiring.pass_time(STEP_S)
    wiring.part(old, new)
    old.call(key, "new", type_name="New")
    wiring.pass_time(WAIT_S)
    assert old.seen(key) == ["first"]
    wiring.pass_time(NOTICED_S)
    assert old.call(key, "later").outcomes == ["1:later"]
    assert old.seen(key) == ["first", "new", "later"]  # the runtime refuses a class that it has no handler for


def test_agent_without_state_counts_as_gone_if_it_may_have_reached_its_taker(wiring):
    wiring.join(0)
    home, taker = (wiring.join(name, ["worker"], release=AppVersion(frozenset(), 1, True)) for name in (1, 2))
    [key] = keys_at(home)
    home.stateless.add(key)
    home.call(key, "first")
    wiring.pass_time(STEP_S)
    home.node.agents.vacate(key, taker.node_id)
    home.work()
    wiring.part(home, taker)
    wiring.pass_time(NOTICED_S)
    assert home.state(key) is None
    wiring.connect(home, taker)
    call = home.call(key, "second")
    wiring.pass_time(HEALED_S)
    assert call.outcomes == ["1:second"]


def test_stalled_agent_of_a_leaving_node_delays_no_other_and_leaves_events_to_their_publisher(wiring, monkeypatch):
    monkeypatch.setattr(migration, "AT_ONCE", 1)
    old = wiring.join(1, ["worker"], limits=LIMITS)
    keys = keys_at(old, 8)
    for key in keys:
        old.call(key, "first")
    near, far = (wiring.join(name, ["worker"], limits=LIMITS) for name in (2, 3))
    wiring.part(old, far)
    old.become(Phase.LEAVING)
    wiring.pass_time(3 * NOTICED_S)
    reachable = {key for key in keys if old.node.directory.home(key) == near.node_id}
    assert set(near.agents) == reachable != set()
    stalled = min(set(keys) - reachable)
    near.node.agents.locations.learn(stalled, old.node_id)
    near.publish("event", stalled)
    wiring.pass_time(WAIT_S + 1)
    assert (old.dead, near.node.unfinished_events) == ([], 1)
