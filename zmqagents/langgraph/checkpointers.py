"""Finds what a graph would lose with its own checkpointer, which the host replaces.

Only the root graph's matters. LangGraph ignores that of a subgraph, even if the root has none. A graph that a node
calls with a ``thread_id`` is no subgraph, and keeps its checkpointer.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

MAX_WRAPPERS = 4  # around a checkpointer or a serializer; the bound ends a cycle


def why_irreplaceable(checkpointer: object, *, has_store: bool) -> str | None:
    """Return what replacing this checkpointer would lose, and the remedy; None if it would lose nothing."""
    if not isinstance(checkpointer, BaseCheckpointSaver):
        return None
    if has_store and _encrypts(checkpointer):
        return (
            "its checkpointer encrypts, but the host stores histories, files and jobs in plain text. Turn on your"
            " database's encryption at rest, and compile the graph without the checkpointer. If the store already has"
            " its conversations, see 'Checkpoints' in help('zmqagents.langgraph')"
        )
    if not has_store and not _is_in_memory(checkpointer):
        return (
            f"the host replaces its {type(checkpointer).__name__}, and without a state store, a restart would lose the"
            " conversations. Set `state` (ZMQAGENTS_STATE), or compile the graph without the checkpointer"
        )
    return None


def _is_in_memory(saver: object, depth: int = 0) -> bool:
    """Return whether a checkpointer has nowhere but memory to write to, as far as its class and attributes show."""
    if not isinstance(saver, BaseCheckpointSaver) or depth > MAX_WRAPPERS:
        return False
    if isinstance(saver, InMemorySaver):
        has_own_writes = any(getattr(type(saver), name) is not getattr(InMemorySaver, name) for name in ("put", "aput"))
        return type(saver.storage) is defaultdict and not has_own_writes  # its factory may be PersistentDict
    wrapped = [value for name, value in vars(saver).items() if name != "serde"]
    return bool(wrapped) and all(_is_in_memory(value, depth + 1) for value in wrapped)


def _encrypts(part: Any, depth: int = 0) -> bool:
    """Return whether a checkpointer or a serializer has an ``EncryptedSerializer``, also in one that it wraps."""
    if isinstance(part, EncryptedSerializer):
        return True
    if not isinstance(part, BaseCheckpointSaver | SerializerProtocol) or depth > MAX_WRAPPERS:
        return False
    inner = [getattr(part, "serde", None), *getattr(part, "__dict__", {}).values()]
    return any(_encrypts(value, depth + 1) for value in inner)
