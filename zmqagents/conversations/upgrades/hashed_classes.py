"""Lists the classes that have gained fields since release 0.6.0, whose hashes in journals must not change.

A new field of a listed class needs nothing here, if it is the last one and has a default. ``serialization/forms.py``
of the runtime has the reasons.
"""

from __future__ import annotations

from typing import Any

from zmqagents.conversations import messages
from zmqagents.runtime.api.serialization import keep_hashes

_IN_EVERY_ENTRY = ("turn_id", "role", "finished", "cancelled", "decisions", "stopped", "truncated")


def _explicit_in_entry(entry: dict[str, Any]) -> tuple[str, ...]:
    return (*_IN_EVERY_ENTRY, "data", "messages") if entry["role"] == "assistant" else _IN_EVERY_ENTRY


def _explicit_in_message(message: dict[str, Any]) -> tuple[str, ...]:
    return ("result",) if message["has_result"] else ()


keep_hashes(messages.TurnInput, "decisions", "decisions")
keep_hashes(messages.TurnResponse, "truncated", "refusal")
keep_hashes(messages.InputRequest, "approvers", "tool_call_id")
keep_hashes(messages.HistoryEntry, "messages", "refusal", always=_IN_EVERY_ENTRY, explicit=_explicit_in_entry)
keep_hashes(messages.TurnMessage, "internal", "internal", explicit=_explicit_in_message)
keep_hashes(messages.TurnEnded, "requests", "refusal")
keep_hashes(messages.ConversationTurn, "is_trusted", "is_trusted")
keep_hashes(messages.ExtendedConversationTurn, "is_trusted", "is_trusted")
keep_hashes(messages.ConversationDismissal, "turn_id", "turn_id")
keep_hashes(messages.ConversationStop, "turn_id", "turn_id")
