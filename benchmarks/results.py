"""Results: samples, medians, ratios, and whether the goals are met."""

from __future__ import annotations

import statistics
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum

from .wire import Json


class Better(Enum):
    """Whether higher or lower values are better."""

    MORE = "more"
    LESS = "less"


class Verdict(Enum):
    """The status of a goal."""

    AIM = "aim reached"
    MUST = "reached"
    SHORT = "short of aim"
    MISSED = "MISSED"
    UNKNOWN = "not measured"


@dataclass(frozen=True)
class Goal:
    """A contender's target: a ratio to another's value, or an absolute value if ``reference`` is empty."""

    subject: str
    reference: str
    must: float | None = None
    """A bound that has been reached, so that missing it on a quiet machine means a regression."""
    aim: float | None = None
    """A target, which may depend on the processor or the disk."""


@dataclass
class Result:
    """One contender's results in one row: a value for each round."""

    contender: str
    title: str
    values: list[float] = field(default_factory=list)
    details: dict[str, list[float]] = field(default_factory=dict)
    absent: str = ""
    """Why there are no values."""

    def add(self, value: float, details: Mapping[str, float]) -> None:
        """Record one round."""
        self.values.append(value)
        for name, detail in details.items():
            self.details.setdefault(name, []).append(detail)

    @property
    def median(self) -> float | None:
        """Over the rounds; None if there was none."""
        return statistics.median(self.values) if self.values else None

    def detail(self, name: str) -> float:
        """The median of a detail. KeyError if there is none of the name."""
        return statistics.median(self.details[name])


@dataclass
class RowResult:
    """One workload and the results of all contenders."""

    name: str
    title: str
    unit: str
    better: Better
    results: list[Result]
    goals: tuple[Goal, ...]

    def result(self, contender: str) -> Result | None:
        """That contender's; None if it isn't measured in this row."""
        return next((result for result in self.results if result.contender == contender), None)

    def ratio(self, subject: str, reference: str) -> float | None:
        """The subject's values in units of the reference's: the median over the rounds. None without such values.

        A shared machine may be twice as fast a few seconds later, so only values of the same round are compared.
        """
        ours, theirs = self.result(subject), self.result(reference)
        if ours is None or theirs is None:
            return None
        ratios = [mine / other for mine, other in zip(ours.values, theirs.values, strict=False) if other]
        return statistics.median(ratios) if ratios else None

    def achieved(self, goal: Goal) -> float | None:
        """What is compared with the goal."""
        if goal.reference:
            return self.ratio(goal.subject, goal.reference)
        result = self.result(goal.subject)
        return None if result is None else result.median

    def verdict(self, goal: Goal) -> Verdict:
        """The status of the goal."""
        achieved = self.achieved(goal)
        if achieved is None:
            return Verdict.UNKNOWN
        sign = 1 if self.better is Better.MORE else -1
        if goal.aim is not None and sign * achieved >= sign * goal.aim:
            return Verdict.AIM
        if goal.must is None:
            return Verdict.SHORT
        return Verdict.MUST if sign * achieved >= sign * goal.must else Verdict.MISSED

    def to_json(self) -> Json:
        """The row as ``--json`` writes it."""
        return {
            "name": self.name,
            "title": self.title,
            "unit": self.unit,
            "better": self.better.value,
            "results": [
                {
                    "contender": result.contender,
                    "title": result.title,
                    "median": result.median,
                    "values": result.values,
                    "details": {name: result.detail(name) for name in result.details},
                    "detail_values": result.details,
                    "absent": result.absent,
                }
                for result in self.results
            ],
            "goals": [
                {
                    "subject": goal.subject,
                    "reference": goal.reference,
                    "achieved": self.achieved(goal),
                    "must": goal.must,
                    "aim": goal.aim,
                    "verdict": self.verdict(goal).value,
                }
                for goal in self.goals
            ],
        }
