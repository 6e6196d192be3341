"""The table of local activations: their transitions, and the messages held for them."""

from __future__ import annotations

import itertools

import pytest

from tests.unit.protocol.builders import event, node_id, request
from zmqagents.errors import LocalProtocolError
from zmqagents.protocol.agents.activations import ActivationDirectory, ActivationEntry, ActivationState, HeldMessage
from zmqagents.protocol.link.events import PendingAck

PEER, OTHER = node_id("peer"), node_id("other")

LEGAL = {
    (ActivationState.AWAITED, ActivationState.ACTIVE),
    (ActivationState.AWAITED, ActivationState.ARRIVING),
    (ActivationState.ARRIVING, ActivationState.ACTIVE),
    (ActivationState.ACTIVE, ActivationState.DRAINING),
    (ActivationState.DRAINING, ActivationState.PACKED),
    (ActivationState.DRAINING, ActivationState.ACTIVE),
    (ActivationState.PACKED, ActivationState.ACTIVE),
}


def held(call_id: int, peer: bytes = PEER) -> HeldMessage:
    return HeldMessage(peer, None, request(call_id), 0.0)


@pytest.mark.parametrize(("before", "after"), list(itertools.product(ActivationState, ActivationState)))
def test_activation_allows_only_the_transitions_of_the_table(before: ActivationState, after: ActivationState) -> None:
    resident = ActivationEntry("worker/a", before)
    if (before, after) in LEGAL:
        resident.become(after)
        assert resident.state is after
    else:
        with pytest.raises(LocalProtocolError, match="worker/a can't become"):
            resident.become(after)


def test_activation_is_claimed_unless_it_is_awaited_or_was_sent_to_the_requester() -> None:
    assert not ActivationEntry("worker/a", ActivationState.AWAITED).may_claim_against(PEER)
    resident = ActivationEntry("worker/a", ActivationState.PACKED)
    assert resident.may_claim_against(PEER)
    resident.bound_for = PEER
    assert not resident.may_claim_against(PEER)
    assert resident.may_claim_against(OTHER)


def test_agent_is_found_by_its_key_and_its_type_until_it_is_removed() -> None:
    activations = ActivationDirectory()
    a, b = activations.add("worker/a", ActivationState.ACTIVE), activations.add("clerk/b", ActivationState.ACTIVE)
    assert activations.get("worker/a") is a
    assert activations.of_type("worker") == [a]
    assert set(activations.types) == {"worker", "clerk"}
    activations.remove("worker/a")
    assert activations.get("worker/a") is None
    assert activations.of_type("worker") == []
    assert set(activations.types) == {"clerk"}
    assert list(activations) == [b]
    assert len(activations) == 1


def test_adding_an_activation_twice_is_refused() -> None:
    activations = ActivationDirectory()
    activations.add("worker/a", ActivationState.ACTIVE)
    with pytest.raises(LocalProtocolError, match="here already"):
        activations.add("worker/a", ActivationState.AWAITED)


def test_held_messages_are_taken_in_order_and_once() -> None:
    activations = ActivationDirectory()
    resident = activations.add("worker/a", ActivationState.AWAITED)
    for call_id in (1, 2, 3):
        activations.hold(resident, held(call_id))
    assert list(activations.held) == ["worker/a"]
    assert activations.take_held(resident) == [held(1), held(2), held(3)]
    assert not activations.held
    assert activations.take_held(resident) == []


def test_dropping_a_held_call_keeps_an_event_of_the_same_number() -> None:
    activations = ActivationDirectory()
    resident = activations.add("worker/a", ActivationState.AWAITED)
    activations.hold(resident, HeldMessage(PEER, PendingAck(1), event("e"), 0.0))
    activations.hold(resident, held(1))
    assert not activations.drop_call(OTHER, 1)
    assert activations.drop_call(PEER, 1)
    assert not activations.drop_call(PEER, 1)
    assert [one.frame for one in activations.take_held(resident)] == [event("e")]


def test_agent_whose_only_call_was_dropped_holds_nothing() -> None:
    activations = ActivationDirectory()
    activations.hold(activations.add("worker/a", ActivationState.AWAITED), held(1))
    assert activations.drop_call(PEER, 1)
    assert not activations.held


def test_messages_of_a_peer_are_dropped_when_its_link_is_lost() -> None:
    activations = ActivationDirectory()
    both, one = (
        activations.add("worker/a", ActivationState.AWAITED),
        activations.add("worker/b", ActivationState.AWAITED),
    )
    activations.hold(both, held(1))
    activations.hold(both, held(2, OTHER))
    activations.hold(one, held(3))
    activations.drop_peer(PEER, events=True)
    assert list(activations.held) == ["worker/a"]
    assert activations.take_held(both) == [held(2, OTHER)]
    assert activations.take_held(one) == []
