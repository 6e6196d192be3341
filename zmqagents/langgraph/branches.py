"""Detects whether code runs sequentially in its graph task (on the *main path*), or in a concurrent branch.

A branch is an asyncio task or a thread that the application has started, or a chain or tool that overlaps a sibling.
"""

from __future__ import annotations

import sys
from collections.abc import Hashable
from dataclasses import dataclass
from types import FrameType
from uuid import UUID

_SCHEDULERS = ("asyncio.", "concurrent.", "threading.")  # their frames lie below those of an asyncio task or a thread
_FRAMEWORKS = ("langchain_core.", "langgraph.", "langsmith.", "zmqagents.")


@dataclass(eq=False)
class _Run:
    parent_id: UUID | None
    siblings: set[_Run]
    is_branch: bool


class RunTree:
    """Tracks the running LangChain chains and tools as a tree, and records which of them run concurrently."""

    def __init__(self) -> None:
        self._runs: dict[UUID, _Run] = {}
        self._siblings: dict[tuple[Hashable, UUID | None], set[_Run]] = {}

    def start(self, run_id: UUID, parent_id: UUID | None, scope: Hashable) -> None:
        """Add a starting LangChain run. If sibling runs are still active, mark them and the new run as concurrent.

        Runs are siblings if they have the same ``parent_id`` and belong to the same graph task (``scope``).
        """
        siblings = self._siblings.setdefault((scope, parent_id), set())
        run = self._runs[run_id] = _Run(parent_id, siblings, is_spawned_by_application())
        siblings.add(run)
        if len(siblings) > 1:
            for sibling in list(siblings) if len(siblings) == 2 else [run]:  # any others are marked already
                sibling.is_branch = True

    def end(self, run_id: UUID) -> None:
        """Remove a run that has returned or raised."""
        if (run := self._runs.pop(run_id, None)) is not None:
            run.siblings.discard(run)

    def is_on_main_path(self, run_id: UUID | None, root_id: UUID | None) -> bool:
        """Return whether the calling code runs sequentially within the LangChain run ``root_id``.

        ``run_id`` is the innermost run around the calling code. The result is False if a concurrent branch, such as one
        of ``asyncio.gather``, begins anywhere between ``root_id`` and the calling code.
        """
        while run_id != root_id:
            run = None if run_id is None else self._runs.get(run_id)
            if run is None or run.is_branch:
                return False
            run_id = run.parent_id
        return not is_spawned_by_application()


def is_spawned_by_application() -> bool:
    """Return whether the current asyncio task or thread began in the application's code, as with ``asyncio.gather``."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    entry = ""
    while frame is not None and not (module := f"{frame.f_globals.get('__name__')}.").startswith(_SCHEDULERS):
        entry = module
        frame = frame.f_back
    return not entry.startswith(_FRAMEWORKS)
