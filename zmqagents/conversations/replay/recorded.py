"""What a replay asks of the steps that an earlier turn or attempt has recorded."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

Path = tuple[str, ...]
"""The runtime's ``step_prefix``, and then the names of the enclosing steps and of the step."""


def text_of(path: Path) -> str:
    """A path as a key of JSON. That of a step begins with that of the enclosing one."""
    return "".join([*path[:1], *(f"{name}/" for name in path[1:])])


def is_in(path: Path, outer: Path) -> bool:
    """Whether it is that step, or one inside it."""
    return path[: len(outer)] == outer


class RecordedSteps(ABC):
    """The outcomes of steps: ``TurnNotes`` has those of a paused turn or a call, and ``StoredSteps`` those of a job."""

    @abstractmethod
    def has_outcome(self, path: Path) -> bool:
        """Whether ``replay`` can answer for this step."""

    @abstractmethod
    def has_steps_in(self, path: Path) -> bool:
        """Whether there are results inside this step."""

    @abstractmethod
    async def replay(self, path: Path) -> Any:
        """Return the step's record, or raise its failure."""
