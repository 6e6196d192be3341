"""A rebalanced agent whose ADOPT finds it active at its new home."""

from tests.unit.protocol.agents.wiring import STEP_S, Wiring, active_at, key_that_goes, node_id
from zmqagents.protocol.agents.activations import ActivationState
from zmqagents.protocol.agents.migration import RETRY_S
from zmqagents.protocol.agents.postponed import POSTPONE_S


def about_to_move(sender, receiver):
    """Return the wiring, both sites, and an agent that the sender has yet to pack."""
    wiring = Wiring()
    old = wiring.join(sender, ["worker"], policy="rebalance")
    key = key_that_goes(old, node_id(receiver))
    old.call(key, "first")
    old.stuck_packing.add(key)
    new = wiring.join(receiver, ["worker"], policy="rebalance")
    old.stuck_packing.clear()
    wiring.pass_time(STEP_S)
    return wiring, old, new, key


def test_state_from_the_lower_id_replaces_the_duplicate():
    wiring, old, new, key = about_to_move(1, 2)
    new.node.agents.activations.add(key, ActivationState.ACTIVE)
    old.pack(key)
    wiring.pass_time(POSTPONE_S + RETRY_S)
    assert active_at(wiring, key) == [2]
    assert new.seen(key) == ["first"]


def test_state_from_the_higher_id_is_discarded():
    wiring, old, new, key = about_to_move(2, 1)
    new.node.agents.activations.add(key, ActivationState.ACTIVE)
    old.pack(key)
    wiring.pass_time(POSTPONE_S + RETRY_S)
    assert active_at(wiring, key) == [1]
    assert [gone.lost for gone in old.evicted] == ["it is active there already"]


def test_repeated_adopt_does_not_undo_later_changes():
    wiring, old, new, key = about_to_move(1, 2)
    old.pack(key)
    wiring.settle(until=lambda: new.state(key) is ActivationState.ACTIVE)
    new.call(key, "second")
    wiring.reset(old, new)  # the response is lost
    assert old.state(key) is ActivationState.PACKED
    wiring.pass_time(5)
    assert active_at(wiring, key) == [2]
    assert new.seen(key) == ["first", "second"]


def test_agent_serves_while_its_duplicate_drains():
    """The duplicate's handler may be waiting for that call."""
    wiring, old, new, key = about_to_move(1, 2)
    new.node.agents.activations.add(key, ActivationState.ACTIVE)
    new.slow.add(key)
    new.call(key, "outer")
    inner = old.call(key, "inner")
    old.pack(key)
    wiring.settle()
    assert inner.outcomes == ["1:inner"]
    wiring.pass_time(3 * POSTPONE_S)
    new.finish(key)
    wiring.pass_time(POSTPONE_S + RETRY_S)
    assert (active_at(wiring, key), new.seen(key)) == ([2], ["first", "inner"])
