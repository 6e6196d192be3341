"""The messages of the ledgers, which exist in Python (``programs/ledger.py``) and in C# (``tests/dotnet/durable``)."""

from __future__ import annotations

from dataclasses import dataclass

from autogen_core import AgentId


@dataclass
class Act:
    """Something for a ledger to do. All verbs but a few questions add the text as an entry."""

    verb: str
    text: str = ""


@dataclass
class Note:
    text: str
    version: int = 1


class NoteSerializer:
    """Writes a note in its own version, and reads any."""

    data_content_type = "application/x-note"
    type_name = "Note"

    def serialize(self, message: Note) -> bytes:
        return f"{message.version}{message.text}".encode()

    def deserialize(self, payload: bytes) -> Note:
        return Note(payload[1:].decode(), int(payload[:1]))


def ledger(key: str) -> AgentId:
    return AgentId("ledger", key)
