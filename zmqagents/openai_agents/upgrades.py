"""Reads the states and notes that earlier releases have stored. No other part of this adapter names a release."""

from __future__ import annotations

from typing import Any

from zmqagents.conversations import TurnContext
from zmqagents.conversations.replay.recorded import text_of


def check_not_paused(state: dict[str, Any]) -> None:
    """Raise ValueError for a run that the example adapter of release 0.6.0 has paused. Its other states are ours."""
    if state.get("paused"):
        raise ValueError(
            "this conversation holds a RunState of the example adapter: settle its open requests with that adapter"
            " first, or dismiss them"
        )


def upgraded_item(item: Any) -> Any:
    """Add the type without which llama.cpp refuses an assistant's message. Release 0.8.0's closing message has none."""
    return {"type": "message", **item} if "type" not in item and item.get("role") == "assistant" else item


def has_run_without_record(turn: TurnContext, tool: str) -> bool:
    """Return whether release 0.8.0 has run the next call of a local tool. Ask once for each call.

    That release has stored no result, but only a note under the tool's numbered name.
    """
    return text_of(turn.recording.number(f"tool {tool}")) in turn.notes.unrecorded
