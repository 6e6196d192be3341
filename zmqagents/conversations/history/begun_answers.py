"""What the history says of an approval under which a tool has begun, and has then raised or was cut off.

The requests stay open, and the failed turn can be retried, so it isn't in the history yet. It waits in the phase's
``begun``, and is added in front of the next turn. It has no messages, and repeats the requests.

That next turn may say no. The tool then doesn't run again, but it may have acted, so the history must not call it
declined. The no is a *withdrawal*: it has a ``Decision``, and no answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from zmqagents.conversations.history.phases import Idle
from zmqagents.conversations.history.stored_turns import StoredTurn, size_of
from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.messages import Decision, TurnInput, dump

MAX_BEGUN = 10  # each repeats the requests, and a client may retry without end


def noted(transcript: Transcript, turn: StoredTurn, approved: Mapping[str, Any]) -> Transcript:
    """Return the transcript after a turn with these approvals, and their edited arguments, has failed in a tool."""
    phase = transcript.phase
    if isinstance(phase, Idle):  # that tool has dismissed the requests
        return transcript
    begun = _other_than(turn["id"], turn["input"], phase.begun or ())
    if approved:
        begun.append(turn)
    if len(begun) > MAX_BEGUN:  # the first approval of each request stays
        repeats = (later for index, later in enumerate(begun) if _approved_in([later]) <= _approved_in(begun[:index]))
        if (oldest := next(repeats, None)) is not None:
            begun.remove(oldest)
    return replace(transcript, phase=phase.amended(raised={**(phase.raised or {}), **approved}, begun=begun))


def added_before(transcript: Transcript, turn_id: str, given: TurnInput) -> Transcript:
    """Return the transcript with the begun answers in its history. This turn has to be appended next."""
    phase = transcript.phase
    if isinstance(phase, Idle) or not phase.begun:
        return transcript
    turns: list[StoredTurn] = []
    for begun in _other_than(turn_id, dump(given), phase.begun):
        turn: StoredTurn = {**begun, "response": {"requests": transcript.requests}}
        turns.append({**turn, "bytes": size_of(turn)})
    phase = phase.amended(turns=phase.turns + len(turns), begun=[])
    return replace(transcript, turns=[*transcript.turns, *turns], phase=phase)


def with_withdrawals(transcript: Transcript, given: TurnInput) -> TurnInput:
    """Return an admitted input as the history has it: a no to an approval that has begun is not among the answers."""
    begun = transcript.phase.raised
    if not begun or given.answers is None:
        return given
    approvals = (request["id"] for request in transcript.asked if request.get("kind") == "approval")
    withdrawn = {key: Decision() for key in approvals if key in begun and given.answers.get(key) is False}
    answers = {key: answer for key, answer in given.answers.items() if key not in withdrawn}
    return replace(given, answers=answers, decisions={**withdrawn, **given.decisions})


def _approved_in(turns: Sequence[StoredTurn]) -> set[str]:
    return {key for turn in turns for key, answer in turn["input"]["answers"].items() if answer is True}


def _other_than(turn_id: str, given: Mapping[str, Any], begun: Sequence[StoredTurn]) -> list[StoredTurn]:
    """Return the answers of which this turn is no retry. A failed call doesn't use up its id, so it gets another."""
    others: list[StoredTurn] = []
    for turn in begun:
        if turn["id"] != turn_id:
            others.append(turn)
        elif turn["input"] != given:
            others.append({**turn, "id": f"{turn_id}~failed"})
    return others
