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
        """Add a LangChain run to the tree as the run starts.

        ``scope`` is the graph task that contains the run. If other active runs have the same ``parent_id`` and
        ``scope``, those runs and the new run are marked as concurrent.
        """
        siblings = self._siblings.setdefault((scope, parent_id), set())
        run = self._runs[run_id] = _Run(parent_id, siblings, is_spawned_by_application())
        siblings.add(run)
        if len(siblings) > 1:
            for sibling in list(siblings) if len(siblings) == 2 else [run]:  # any others are marked already
                sibling.is_branch = True

    def end(self, run_id: UUID) -> None:
        """Remove a LangChain run from the tree, after the run has finished or failed."""
        if (run := self._runs.pop(run_id, None)) is not None:
            run.siblings.discard(run)

    def is_on_main_path(self, run_id: UUID | None, root_id: UUID | None) -> bool:
        """Return True if the calling code runs sequentially within the LangChain run ``root_id``.

        Returns False if the code is inside a concurrent branch of that run, such as a coroutine passed to
        ``asyncio.gather``. ``run_id`` identifies the innermost LangChain run that contains the calling code.
        """
        while run_id != root_id:
            run = None if run_id is None else self._runs.get(run_id)
            if run is None or run.is_branch:
                return False
            run_id = run.parent_id
        return not is_spawned_by_application()


def is_spawned_by_application() -> bool:
    """Return True if the entry point of the current asyncio task or thread is application code.

    An example is a coroutine that a node defines and passes to ``asyncio.gather``. Returns False if the entry point is
    in LangChain, LangGraph, LangSmith or zmqagents.
    """
    frame: FrameType | None = sys._getframe()  # noqa: SLF001
    entry = ""
    while frame is not None and not (module := f"{frame.f_globals.get('__name__')}.").startswith(_SCHEDULERS):
        entry = module
        frame = frame.f_back
    return not entry.startswith(_FRAMEWORKS)
