"""What a message's call stores with its failure, in place of a job's message and journal.

The same message with the same ``turn_id`` continues the call from that, and any other message keeps it whole.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zmqagents.conversations.admission import FailedAnswer, TurnRequest
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.history.stored_turns import NotedFailure, StoredCall, is_same_request
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.serialization import encode_state
from zmqagents.runtime.api.users import User


def stored(request: TurnRequest, turn: TurnContext, *, max_bytes: int) -> StoredCall | None:
    """Return what to store of a call that has ended early; None if only its short form can be stored."""
    user = request.user
    call: StoredCall = {
        "input": request.input,
        "context": request.context,
        "replaces": request.replaces,
        "force": request.force,
        "through": request.through,
        "is_trusted": request.is_trusted,
        "user": None if user is None else [user.id, *sorted(user.groups)],
        "notes": turn.notes_to_continue(),
    }
    try:
        return call if len(encode_state(call)) <= max_bytes else None
    except SerializationError:
        return None


def request_of(failure: NotedFailure) -> TurnRequest:
    """Return the request of a failure that has a ``call``."""
    call = failure["call"]
    return TurnRequest(
        call["input"],
        failure["id"],
        context=call["context"],
        replaces=call["replaces"],
        force=call["force"],
        through=call["through"],
        is_trusted=call["is_trusted"],
        user=None if call["user"] is None else User(call["user"][0], call["user"][1:]),
    )


def is_other_message(request: TurnRequest, failure: NotedFailure) -> bool:
    """Return whether a request differs from that of a failed call."""
    if failure.get("is_job"):
        return False
    digest = failure.get("native")
    if request.native is not None and digest not in (None, request.native.digest):
        return True
    return not is_same_request(failure, request.input, request.extras)


def continued_by(request: TurnRequest, turn_id: str, failure: NotedFailure | None) -> FailedAnswer | None:
    """Return the failed call that a request continues, if any."""
    if failure is None or failure["id"] != turn_id or "call" not in failure or is_other_message(request, failure):
        return None
    notes: Mapping[str, Any] = failure["call"]["notes"]
    return FailedAnswer(turn_id, request.given, notes=notes)
