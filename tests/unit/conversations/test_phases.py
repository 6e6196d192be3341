"""The stored form of a conversation's phases, and the moves between them."""

import json

import pytest

from zmqagents import User
from zmqagents.conversations.history.phases import LIFE_CYCLE, Asking, Idle, Move, Paused, load_phase, next_phase
from zmqagents.conversations.history.transcript import Transcript

IDS = {"public": "own"}
BEFORE = {"agent": ["earlier"]}
PAUSED = {"input": {"text": "Pay"}, "steps": {}, "answers": {}, "sent": []}
ASKED = [{"id": "public", "approvers": "managers"}]
FAILED = {"id": "first", "given": {"answers": {"public": True}}, "notes": {}}
PLAIN = {"turns": 1, "ids": IDS, "before": BEFORE, "key": "k"}
FULL = {"turns": 2, "ids": IDS, "context": {"a": 1}, "user": ["ann", "staff"], "before": BEFORE, "paused": PAUSED}
STORED = {
    "idle": (None, Idle),
    "asking, in another order": ({"turns": 1, "key": "k", "before": BEFORE, "ids": IDS}, Asking),
    "paused": ({"turns": 1, "paused": PAUSED, "key": "k", "ids": IDS}, Paused),
    "asking": (PLAIN, Asking),
    "collected, then failed": ({**FULL, "key": "k", "asked": ASKED, "collected": {}, "failed": FAILED}, Paused),
    "failed, then collected": ({**PLAIN, "failed": FAILED, "asked": ASKED, "collected": {}}, Asking),
    "with unknown members": ({"deadline": 7, **PLAIN, "escalation": None}, Asking),
}


def assert_stored_as(phase, expected):
    assert json.dumps(phase.stored()) == json.dumps(expected)  # with the order of the keys


@pytest.mark.parametrize(("stored", "cls"), STORED.values(), ids=STORED)
def test_phase_is_stored_as_it_was_loaded(stored, cls):
    phase = load_phase(stored)
    assert type(phase) is cls
    assert_stored_as(phase, stored)


@pytest.mark.parametrize("waiting", [stored for stored, _ in STORED.values()], ids=STORED)
def test_transcript_is_stored_as_it_was_loaded(waiting):
    turns = [{"id": "new", "bytes": 20}, {"id": "old", "bytes": 30}]
    stored = {"revision": 2, "waiting": waiting, "undo": None, "latest_turns": turns}
    assert json.dumps(Transcript.of(stored).stored()) == json.dumps(stored)


def test_new_phase_is_stored_in_a_fixed_order_without_its_empty_fields():
    assert_stored_as(Asking(key="k", before=BEFORE, context=None, ids=IDS, turns=1), PLAIN)
    assert_stored_as(Paused(asked=ASKED, key="k", **FULL), {**FULL, "key": "k", "asked": ASKED})


def test_members_are_stored_in_the_order_in_which_moves_add_them():
    failed = next_phase(Asking(**PLAIN), Move.FAIL, failed=FAILED)
    collected = next_phase(failed, Move.COLLECT, turns=2, asked=ASKED, collected={})
    assert_stored_as(collected, {**PLAIN, "turns": 2, "failed": FAILED, "asked": ASKED, "collected": {}})


def test_unknown_members_last_as_long_as_their_requests():
    phase = load_phase({"deadline": 7, **PLAIN})
    assert_stored_as(next_phase(phase, Move.FAIL, failed=FAILED), {"deadline": 7, **PLAIN, "failed": FAILED})
    assert_stored_as(next_phase(phase, Move.REQUEST, **PLAIN), PLAIN)


def test_requester_has_the_stored_groups():
    assert load_phase({**FULL, "key": "k"}).requester == User("ann", {"staff"})


@pytest.mark.parametrize("move", [Move.COLLECT, Move.FAIL])
def test_move_that_needs_open_requests_keeps_the_phase_and_the_revision(move):
    assert all(before is after for before, after in LIFE_CYCLE[move].items())
    assert Transcript(5, [], Asking(**PLAIN)).moved(move).revision == 5
    with pytest.raises(KeyError):
        next_phase(Idle(), move)


def test_life_cycle_has_a_row_for_every_move():
    assert list(LIFE_CYCLE) == list(Move)
