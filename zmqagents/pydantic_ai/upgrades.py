"""Reads the steps that earlier releases have stored. No other part of this adapter names a release."""

from __future__ import annotations

from typing import Any

from zmqagents.conversations.replay.values import Packed


def upgraded_outcome(record: dict[str, Any]) -> dict[str, Any]:
    """Return a tool's record with its effects. Release 0.3.0 has stored none, but a result counts as one call."""
    if "effects" in record:
        return record
    return {**record, "effects": {} if "raised" in record else {"usage": Packed({"tool_calls": 1}).data}}


def is_failed_request(response: object) -> bool:
    """Return whether a model's replayed step is a failure of release 0.3.0. The next step is then its repetition."""
    return response is None
