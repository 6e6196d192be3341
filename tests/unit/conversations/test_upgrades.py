"""What earlier releases have stored of a conversation is read in the present form."""

import pytest

from zmqagents.conversations import TurnInput
from zmqagents.conversations.history import begun_answers
from zmqagents.conversations.history.stored_turns import entries_of
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.messages import dump
from zmqagents.conversations.replay.notes import TurnNotes
from zmqagents.conversations.upgrades.records import with_approvals
from zmqagents.conversations.upgrades.turn_format import TurnFormat

NOTES_OF_0_3_0 = {"steps": {"pay/": 1}, "answers": {"ask 1": False}, "sent": []}


def test_phase_with_approvers_of_0_13_0_is_taken_out_of_its_list():
    phase = {"turns": 1, "ids": {"public": "own"}, "key": "k", "asked": [{"id": "public", "approvers": "managers"}]}
    assert Transcript.of({"revision": 1, "waiting": [phase]}).stored()["waiting"] == phase


def test_approval_whose_tool_has_raised_under_0_13_0_gets_a_turn_in_the_history():
    requests = [{"id": "public", "kind": "approval"}]
    asking = {"id": "m1", "finished": "2026-01-01T00:00:00Z", "response": {"requests": requests}, "bytes": 20}
    phase = {"turns": 1, "ids": {"public": "own"}, "key": "k", "raised": {"public": {"order": 17}}}
    transcript = Transcript.of({"revision": 1, "waiting": phase, "latest_turns": [asking]})
    given, _ = entries_of(begun_answers.added_before(transcript, "no", TurnInput(answers={})).turns[-1])
    assert (given.answers, given.decisions["public"].arguments, given.in_doubt) == (
        {"public": True},
        {"order": 17},
        True,
    )


def test_approval_that_has_failed_after_a_rollback_to_0_13_0_is_added_once():
    asking = {"id": "m1", "finished": "2026-01-01T00:00:00Z", "response": {"requests": []}, "bytes": 20}
    begun = [{"id": "a1", "input": {"answers": {"a": True, "b": False}}, "failed": True}]
    phase = {"turns": 1, "ids": {}, "key": "k", "raised": {"a": None, "b": None}, "begun": begun}
    once = Transcript.of({"revision": 1, "waiting": phase, "latest_turns": [asking]})
    inputs = [turn["input"] for turn in Transcript.of(once.stored()).phase.begun]
    assert inputs == [begun[0]["input"], dump(TurnInput(answers={"b": True}))]


def test_turn_of_0_3_0_may_have_finished_tools_and_has_no_size():
    transcript = Transcript.of({"revision": 2, "latest_turns": [{"id": "new", "bytes": 20}, {"id": "old"}]})
    assert transcript.turns == [{"id": "old", "tools": True, "bytes": 0}, {"id": "new", "bytes": 20}]


def test_notes_of_0_3_0_count_any_step_as_a_tool_and_any_refusal_as_read():
    notes = TurnNotes.of(NOTES_OF_0_3_0, {"ask 2": False})
    assert (notes.has_tools, notes.read_refusals) == (True, ["ask 1"])


def test_paused_turn_of_0_3_0_keeps_its_format_when_it_pauses_again():
    found = TurnNotes.of(TurnNotes.of(NOTES_OF_0_3_0, {}).stored(), {}).format
    assert (found.has_log, found.escapes_data, found.labels_callees) == (False, True, False)


def test_steps_with_differences_of_0_13_0_are_found():
    stored = TurnNotes(steps={"edit/": 1}).stored()
    stored |= {"has_differences": True, "steps_with_differences": stored.pop("steps")}
    assert TurnNotes.of(stored, {}).steps == {"edit/": 1}


def test_new_turn_states_its_format_as_0_13_0_checks_it():
    stated = {"is_legacy": False, "predates_0_9_0": False}
    assert TurnFormat().first_note().items() >= stated.items()
    assert TurnNotes().stored().items() >= {**stated, "callee_steps": "labelled"}.items()


@pytest.mark.parametrize(("digest", "is_recorded"), [("noted", True), ("other", False)], ids=["0.11.0", "0.12.0"])
def test_first_step_of_a_callee_shows_whether_its_paused_turn_has_recorded_it(digest, is_recorded):
    found = TurnFormat.of_notes({"is_legacy": False, "predates_0_9_0": False})
    found.meet_callee_step(("tool/", "model", digest), [["tool/", "model", "model", "noted", 0]])
    assert (found.records_callees, found.labels_callees) == (is_recorded, False)


def test_approvals_of_a_turn_that_0_13_0_has_paused_guard_their_tools_unless_an_inner_agent_has_asked():
    paths = {"own": "tool pay 1/ask a", "question": "tool pay 1/ask #2 b", "inner": "tool delegate 2/ask c"}
    requests = [
        {"id": "own", "kind": "approval", "text": "Pay?"},
        {"id": "question", "text": "Express?"},
        {"id": "inner", "kind": "approval", "text": "", "tool": "pay"},
    ]
    assert with_approvals({}, requests, paths) == {"approvals": {"tool pay 1/ask a": "tool pay 1/"}}
    assert with_approvals({"approvals": {}}, requests, paths) == {"approvals": {}}
