"""Ends a tool call whose approval was declined or has expired, without running the tool again.

An answer runs the asking tool from its start. A "no" would protect only if that run asked again, which it doesn't once
a limit has risen or a budget has been refilled. So the host supplies the call's result, as a framework does for its own
approvals. A node or a function has no result that the host could supply, and gets False.

The outcome needs no record of its own. It follows from the ``approvals`` and ``answers`` in the turn's notes.
"""

from __future__ import annotations

from typing import NamedTuple

from zmqagents.conversations.replay.notes import TurnNotes

_NOT_RUN = "The approval for this call was declined, so the call has not been carried out."
_STOPPED = "An approval for this call was declined, so the call has stopped there. What it had done before stands."


class DeclinedCall(NamedTuple):
    """What to say about a declined call."""

    result: str
    """For the model."""
    warning: str
    """For the developer."""


def end_if_declined(notes: TurnNotes, call_path: str, tool: str) -> DeclinedCall | None:
    """Return None if the tool call with this path may run. Otherwise nothing waits for its steps any more."""
    own = [question for question, asker in notes.approvals.items() if asker == call_path]
    declined = [question for question in own if notes.answers.get(question) is False]
    if not declined:
        return None
    notes.skip(lambda key: key.startswith(call_path))
    inner = [question for question in notes.answers if question.startswith(call_path)]
    notes.read_refusals += [question for question in inner if question not in notes.read_refusals]
    has_acted = len(inner) > len(declined) or any(key.startswith(call_path) for key in notes.steps)
    result = _STOPPED if has_acted else _NOT_RUN
    reasons = [notes.reasons[question] for question in declined if notes.reasons.get(question)]
    if reasons:
        result += f" Reason: {'; '.join(reasons)}"
    warning = (
        f'the approval in the tool {tool!r} was declined or has expired, so its code after the "no" was skipped: to get'
        " False instead, write ask(..., rerun_declined=True)"
    )
    return DeclinedCall(result, warning)
