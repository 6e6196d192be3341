"""Reserves a LangGraph thread that a turn's code names for one user, or for one conversation if there is no user.

A graph that is called with its own checkpointer and a ``thread_id`` is no subgraph, so the host doesn't isolate it.
Instead, each checkpoint that a turn writes there names its owner in its metadata, and another's turn can't read it.
Two users who begin an empty thread at once both succeed, but neither continues a checkpoint of the other.

An agent of any framework may call a graph, so this module imports LangGraph only if the application has.

*Rejected:* a claim on the checkpointer object. A restart, a second worker, or a tool that opens its checkpointer for
each call would get past it. It would also outlive a thread that the application has deleted.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import AsyncIterator, Iterator
from functools import wraps
from typing import Any

from zmqagents.conversations.turn import Turn, current_turn, digest_of

IS_ISOLATED = "_zmqagents_is_isolated"
"""The attribute of a checkpointer that needs no guard, and of the function that adds the guards."""
_OWNERS = "zmqagents_owners"


def guard_graph_threads() -> None:
    """Patch LangGraph, if it is imported. Idempotent. Outside a turn, the patch does nothing."""
    pregel: Any = getattr(sys.modules.get("langgraph.pregel"), "Pregel", None)
    resolve = getattr(pregel, "_resolve_checkpointer", None)
    if resolve is None or hasattr(resolve, IS_ISOLATED):
        return

    @wraps(resolve)
    def resolve_guarded(*args: Any, **kwargs: Any) -> Any:
        saver = resolve(*args, **kwargs)
        if not hasattr(saver, "get_tuple") or hasattr(saver, IS_ISOLATED):
            return saver
        try:
            turn = current_turn()
        except RuntimeError:
            return saver
        return _Guard(saver, turn).guarded_copy()

    setattr(resolve_guarded, IS_ISOLATED, True)
    pregel._resolve_checkpointer = resolve_guarded  # noqa: SLF001


class _Guard:
    """Passes one turn's reads and writes of checkpoints to the application's checkpointer."""

    def __init__(self, saver: Any, turn: Turn) -> None:
        self._saver = saver
        person = ["conversation", turn.conversation] if turn.user is None else ["user", turn.user.id]
        # The users of one conversation share its history anyway.
        self._owners = [digest_of(person), digest_of(["chat", turn.agent, turn.conversation])]

    def guarded_copy(self) -> Any:
        """Return a shallow copy of the checkpointer, as LangGraph itself makes, that uses this guard's methods."""
        guarded = copy.copy(self._saver)
        for name in ("get_tuple", "aget_tuple", "list", "alist", "put", "aput"):
            setattr(guarded, name, getattr(self, f"_{name}"))
        setattr(guarded, IS_ISOLATED, True)
        return guarded

    def _checked(self, saved: Any) -> Any:
        """Return a checkpoint's tuple, or None. Raises TypeError if it is somebody else's."""
        owners = "" if saved is None else (saved.metadata or {}).get(_OWNERS, "")
        if owners and not any(owner in owners for owner in self._owners):
            raise TypeError(
                "the thread of an inner graph has the messages of another user or conversation: give the graph"
                " current_turn().conversation as its thread_id, or pass user= if one user's conversations share it"
            )
        return saved

    def _marked(self, metadata: Any) -> dict[str, Any]:
        return {**metadata, _OWNERS: " ".join(self._owners)}

    def _get_tuple(self, config: Any) -> Any:
        return self._checked(self._saver.get_tuple(config))

    async def _aget_tuple(self, config: Any) -> Any:
        return self._checked(await self._saver.aget_tuple(config))

    def _list(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        return map(self._checked, self._saver.list(*args, **kwargs))

    async def _alist(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        async for saved in self._saver.alist(*args, **kwargs):
            yield self._checked(saved)

    def _put(self, config: Any, checkpoint: Any, metadata: Any, *args: Any, **kwargs: Any) -> Any:
        return self._saver.put(config, checkpoint, self._marked(metadata), *args, **kwargs)

    async def _aput(self, config: Any, checkpoint: Any, metadata: Any, *args: Any, **kwargs: Any) -> Any:
        return await self._saver.aput(config, checkpoint, self._marked(metadata), *args, **kwargs)
