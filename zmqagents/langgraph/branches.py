"""Detects whether code in a graph task runs sequentially or in a concurrent branch.

Sequential code is said to be on the task's *main path*. A *branch* is one of these:

- An asyncio task or a thread that the application has started.
- A LangChain chain or tool that runs at the same time as another with the same parent.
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
    """A tree of the LangChain chains and tools that are running, used to detect concurrent branches."""

    def __init__(self) -> None:
        self._runs: dict[UUID, _Run] = {}
        self._siblings: dict[tuple[Hashable, UUID | None], set[_Run]] = {}

    def start(self, run_id: UUID, parent_id: UUID | None, scope: Hashable) -> None:
        """Add a starting run. Active runs with the same parent and ``scope`` (graph task) are marked as concurrent."""
        siblings = self._siblings.setdefault((scope, parent_id), set())
        run = self._runs[run_id] = _Run(parent_id, siblings, is_spawned_by_application())
        siblings.add(run)
        if len(siblings) > 1:
            for sibling in list(siblings) if len(siblings) == 2 else [run]:  # any others are marked already
                sibling.is_branch = True

    def end(self, run_id: UUID) -> None:
        """Remove a run that has finished or failed."""
        if (run := self._runs.pop(run_id, None)) is not None:
            run.siblings.discard(run)

    def is_on_main_path(self, run_id: UUID | None, root_id: UUID | None) -> bool:
        """Return whether the caller, whose innermost run is ``run_id``, is in no concurrent branch of ``root_id``."""
        while run_id != root_id:
            run = None if run_id is None else self._runs.get(run_id)
            if run is None or run.is_branch:
                return False
            run_id = run.parent_id
        return not is_spawned_by_application()


def is_spawned_by_application() -> bool:
    """Return whether the current asyncio task or thread began in application code, as with ``asyncio.gather``."""
    frame: FrameType | None = sys._getframe()  # noqa: SLF001, TID251
    entry = ""
    while frame is not None and not (module := f"{frame.f_globals.get('__name__')}.").startswith(_SCHEDULERS):
        entry = module
        frame = frame.f_back
    return not entry.startswith(_FRAMEWORKS)
