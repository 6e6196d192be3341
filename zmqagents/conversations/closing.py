"""Writes the assistant message that ends a kept turn in the agent's state.

A framework stores a model's message only once it is complete, but the user has read its beginning, and may refer to it.
So the closing message begins with that text. It comes from the turn's history, which lacks what a guardrail has held
back or withdrawn.
"""

from __future__ import annotations

from collections.abc import Iterable

from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.history.message_log import is_same_text

STOPPED_IN_TOOL = "[This turn was stopped. A tool may have had its effect, so I won't repeat it without asking.]"
NO_RESULT = "The user stopped the turn before this call returned a result."
FAILED_RESULT = "The turn failed before this call returned a result. The call may have had its effect."


def missing_result(turn: TurnContext) -> str:
    """Return what a kept turn tells the model of a call that has no result."""
    is_stopped = turn.closing in (TurnContext.closing, STOPPED_IN_TOOL)
    return NO_RESULT if is_stopped else FAILED_RESULT


def closing_text(turn: TurnContext, remembered: Iterable[str], *, spans_calls: bool = False) -> str:
    """Return ``turn.closing``, after the texts that the user has seen and the agent's state lacks.

    Args:
        turn: The kept turn.
        remembered: The texts that the state has. A stop can come between a model's response and its tool calls.
        spans_calls: Whether texts before the last tool call may be lost too, as are those of a graph's unfinished node.
    """
    known = list(remembered)
    lost: list[str] = []
    for message in turn.messages.within():
        is_shown = message["kind"] == "text" and not message.get("internal")
        if is_shown and not any(is_same_text(message, text) for text in known):
            lost.append(message["text"].strip())
        elif message["kind"] == "tool" and not spans_calls:
            lost.clear()
    return "\n\n".join([*lost, turn.closing])
