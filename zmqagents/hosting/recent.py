"""Deduplicates turns that are calls with an id. Jobs are deduplicated by their records.

The runtime's own deduplication of calls doesn't fit: it needs a store, and it replays failures, whereas a turn that was
rolled back must run again under its id.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zmqagents._text import check_text

MAX_RECENT = 16  # their responses are part of the conversation's state


def check_turn_id(turn_id: object) -> str:
    """Raises TypeError or ValueError unless it is a non-empty string."""
    if not isinstance(turn_id, str):
        raise TypeError(f"turn_id={turn_id!r:.80}: write a string, such as the id of the user's message")
    if not turn_id:
        raise ValueError("turn_id is empty: write a string, such as the id of the user's message")
    return check_text("the turn id", turn_id)


class RecentTurns:
    """The responses of a conversation's latest turns that had an id."""

    def __init__(self, state: Mapping[str, Any]) -> None:
        self._turns: list[list[Any]] = list(state.get("recent", ()))

    def response_to(self, turn_id: str, digest: str) -> Any:
        """None if the turn is new. Raises ValueError if the id was used for another message."""
        for known_id, known_digest, response in self._turns:
            if known_id == turn_id:
                if known_digest != digest:
                    raise ValueError(f"turn {turn_id!r} exists with another message: use another turn_id")
                return response
        return None

    def add(self, turn_id: str, digest: str, response: Any) -> None:
        """Record the response of a successful turn."""
        self._turns = [*self._turns, [turn_id, digest, response]][-MAX_RECENT:]

    def state(self) -> dict[str, Any]:
        """What to add to the conversation's state."""
        return {"recent": self._turns} if self._turns else {}
