"""The definition of a workload."""

from __future__ import annotations

from dataclasses import dataclass

from .baseline import at_baseline
from .measures import Measure, MeasureAlone, Prepare
from .results import Better, Goal


@dataclass(frozen=True)
class Row:
    """One workload."""

    name: str
    title: str
    """May name ``{nodes}``."""
    unit: str
    better: Better
    contenders: tuple[str, ...]
    how: Measure | None = None
    """Measures on a stage that is reused across rounds and rows."""
    prepare: Prepare | None = None
    how_alone: MeasureAlone | None = None
    """Measures with processes of its own."""
    goals: tuple[Goal, ...] = ()
    most_rounds: int = 1_000
    """For workloads that take long and vary little."""
    needs_warming: bool = True
    """False if ``how`` counts something that doesn't depend on warm caches."""

    def compares_with_baseline(self, contender: str) -> bool:
        """Whether a goal needs that contender to run on the baseline too."""
        return any(goal.reference == at_baseline(contender) for goal in self.goals)
