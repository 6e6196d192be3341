"""The interface through which a replay reads the steps of an earlier turn or attempt."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any

Path = tuple[str, ...]
"""The runtime's ``step_prefix``, and then the names of the enclosing steps and of the step."""
_TOOL_STEP = re.compile(r"(?:^|/)tool ([^ :/]+)[^/]*/$")


def text_of(path: Path) -> str:
    """Return a path as a JSON key. A step's key begins with that of the enclosing step."""
    return "".join([*path[:1], *(f"{name}/" for name in path[1:])])


def tools_among(keys: Iterable[str]) -> list[str]:
    """Return the tool's name for each of these steps that is a tool call. They are given as by ``text_of``."""
    return [found[1] for found in map(_TOOL_STEP.search, keys) if found]


def numbered_name(name: str, count: int) -> str:
    """Return the name of the step that follows ``count`` others of its name."""
    return f"{name} #{count + 1}" if count else name


def is_in(path: Path, outer: Path) -> bool:
    """Return whether ``path`` is the step ``outer``, or one inside it."""
    return path[: len(outer)] == outer


class RecordedSteps(ABC):
    """The outcomes of steps: ``TurnNotes`` has those of a paused turn or a call, and ``StoredSteps`` those of a job."""

    @abstractmethod
    def has_outcome(self, path: Path) -> bool:
        """Return whether ``replay`` can answer for this step."""

    @abstractmethod
    def has_steps_in(self, path: Path) -> bool:
        """Return whether there are results inside this step."""

    @abstractmethod
    async def replay(self, path: Path) -> Any:
        """Return the step's record, or raise its failure."""
