"""Converts a stored transcript, and the notes of a paused turn, to their present form.

A fact that was never stored gets the value that can't make a tool run twice. The previous release reads the results.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from zmqagents.conversations.messages import Decision, TurnInput, dump


def upgraded_transcript(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a transcript with all its required members. Up to release 0.2.0 there was none, so it may be empty."""
    waiting = stored.get("waiting")
    if isinstance(waiting, list):  # releases 0.4.0 to 0.13.0 have wrapped a phase with approvers
        waiting = waiting[0]
    turns = list(map(_upgraded_turn, stored.get("latest_turns", ())))
    if waiting and waiting.get("raised"):
        waiting = _with_begun_answer(waiting, exchange=turns[: waiting["turns"]])
    return {"revision": 0, "undo": None, **stored, "waiting": waiting, "latest_turns": turns}


def _with_begun_answer(waiting: Mapping[str, Any], exchange: Sequence[Mapping[str, Any]]) -> Mapping[str, Any]:
    """Return a phase with a turn for the approvals whose tool has failed under release 0.13.0, which stores none.

    That release may also have added some since a rollback. ``exchange`` has the newest turn first.
    """
    begun = waiting.get("begun", [])
    answers = [turn["input"].get("answers", {}) for turn in (*begun, *exchange) if turn.get("failed")]
    missing = {key: value for key, value in waiting["raised"].items() if not any(one.get(key) for one in answers)}
    if not missing:
        return waiting
    edited = {key: Decision(arguments=arguments) for key, arguments in missing.items() if arguments is not None}
    turn = {
        "id": f"{exchange[0]['id']}~approved-{len(answers) + 1}",
        "finished": exchange[0]["finished"],
        "input": dump(TurnInput(answers=dict.fromkeys(missing, True), decisions=edited)),
        "response": {},
        "stopped": True,
        "failed": True,
        "raised": True,
    }
    return {**waiting, "begun": [*begun, {**turn, "bytes": len(json.dumps(turn))}]}


def _upgraded_turn(turn: dict[str, Any]) -> dict[str, Any]:
    """Return a finished turn. Release 0.3.0 has noted neither its tools nor its size, and had no bound on the sizes."""
    return turn if "bytes" in turn else {**turn, "tools": True, "bytes": 0}


def upgraded_notes(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a turn's notes with all their required members. Release 0.3.0 has only steps, answers and sent parts."""
    # Releases 0.8.0 to 0.13.0 have renamed the steps if any of them stores a value as a difference.
    steps = stored["steps_with_differences" if stored.get("has_differences") else "steps"]
    unknown = {
        "failures": {},
        "cancelled": {},
        "order": [],
        "keys": [],
        "has_tools": bool(steps),
        "log": [],
        "unrecorded": {},
        "read_refusals": list(stored["answers"]),  # so that none gives a warning
    }
    return {**unknown, **stored, "steps": steps}


def with_approvals(
    notes: Mapping[str, Any], requests: Iterable[Mapping[str, Any]], paths: Mapping[str, str]
) -> Mapping[str, Any]:
    """Return a paused turn's notes with ``approvals``, which releases up to 0.13.0 have not stored.

    ``paths`` has the path of each of the ``requests`` by its id. The asker is taken to be the step around that path.
    """
    if "approvals" in notes:
        return notes
    approvals = {}
    for request in requests:
        path = paths.get(request["id"])
        if path is None or request.get("kind") != "approval":
            continue
        # An inner agent's own approval is for that agent's tool, and the tool around it must run again to tell it.
        is_of_framework = path in notes.get("editable", ()) or (request.get("tool") and not request.get("text"))
        if not is_of_framework:
            approvals[path] = path[: path.rfind("/") + 1]
    return {**notes, "approvals": approvals}


def own_steps_in(keys: Iterable[Any], finished: Collection[str]) -> dict[str, Any]:
    """Return records for a hosted function's steps with these paths. Up to release 0.13.0, they had only keys."""
    records = {}
    for scope, name, number, _, _ in keys:
        path = f"{name} #{number}/" if number > 1 else f"{name}/"
        if not scope and name.startswith("step ") and path in finished:
            # Nothing says in which task it has run.
            unknown = {"function": "", "kind": "step", "state": "done", "is_concurrent": True}
            records[path] = {"scope": scope, "name": name, "count": number - 1, **unknown}
    return records
