"""The in-memory record of a turn, which ``ask`` needs whether or not the turn is a job.

It follows the rules of a job's journal: a replay gets the same results and failures in the same order, and a step that
the agent cancelled, as by a timeout, doesn't end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

from zmqagents.runtime.serialization.failures import dump_failure, load_failure

ORDER_S = 1.0  # how long a replayed step waits for one that ended before it, which changed code may never ask for
CANCELLED_S = 1.0  # added to the time after which a step was cancelled; if that doesn't happen again, the step runs


@dataclass
class TurnNotes:
    """The notes of a turn and of the paused turns that it continues, by the path of the step or question."""

    steps: dict[str, Any] = field(default_factory=dict)
    answers: dict[str, Any] = field(default_factory=dict)
    sent: list[str] = field(default_factory=list)
    """Names the tool calls and results that were streamed."""
    failures: dict[str, Any] = field(default_factory=dict)
    cancelled: dict[str, float] = field(default_factory=dict)
    """After how many seconds."""
    order: list[str] = field(default_factory=list)
    """Of the results and failures."""
    keys: list[Any] = field(default_factory=list)
    """For ``StepNames``."""
    has_tools: bool = False
    log: list[Any] = field(default_factory=list)
    is_legacy: bool = False
    """Whether release 0.3.0 has begun the turn, or may continue it."""
    editable: list[str] = field(default_factory=list)
    """The approvals that may be answered with other arguments."""

    def __post_init__(self) -> None:
        self._due = dict.fromkeys(self.order)
        self._advanced = asyncio.Event()
        self._unhandled: dict[str, Exception | float] = {}
        self.newest_answers: frozenset[str] = frozenset()

    @classmethod
    def of(cls, stored: Mapping[str, Any], answers: Mapping[str, Any]) -> TurnNotes:
        """The inverse of ``stored``, with the next answers. Release 0.3.0 stored only the first three."""
        notes = cls(
            dict(stored["steps"]),
            {**stored["answers"], **answers},
            list(stored["sent"]),
            dict(stored.get("failures", {})),
            dict(stored.get("cancelled", {})),
            list(stored.get("order", ())),
            list(stored.get("keys", ())),
            stored.get("has_tools", bool(stored["steps"])),
            list(stored.get("log", ())),
            stored.get("is_legacy", True),
        )
        notes.newest_answers = frozenset(answers)
        return notes

    def stored(self) -> dict[str, Any]:
        """What to persist of a paused turn."""
        stored = {name: getattr(self, name) for name in self.__dataclass_fields__}
        ended = (*self.failures, *self.cancelled)  # a replay never asks for the steps inside these
        stored["order"] = [
            path
            for path in self.order
            if self.has_outcome(path) and not any(path != outer and path.startswith(outer) for outer in ended)
        ]
        return stored

    # -- recording ---------------------------------------------------------------------------------------------

    def add_result(self, path: str, record: Any, *, is_ordered: bool) -> None:
        """The result replaces the notes of the steps inside."""
        for notes in (self.steps, self.failures, self.cancelled, self._unhandled):
            for inner in [known for known in notes if known.startswith(path)]:
                del notes[inner]
        self.steps[path] = record
        if is_ordered:
            self._add_to_order(path)

    def add_failure(self, path: str, failure: Exception | float) -> None:
        """A step has raised, or was cancelled after so many seconds. It runs again unless the turn ``moves_on``."""
        self._unhandled[path] = failure
        self._add_to_order(path)

    def _add_to_order(self, path: str) -> None:
        if path in self.order:
            self.order.remove(path)
        self.order.append(path)

    def moves_on(self) -> None:
        """A step or a question begins, and may depend on the failures so far."""
        for path, failure in self._unhandled.items():
            if isinstance(failure, Exception):
                self.failures[path] = dump_failure(failure)
            else:
                self.cancelled[path] = failure
        self._unhandled.clear()

    # -- replaying ---------------------------------------------------------------------------------------------

    def has_steps_in(self, path: str) -> bool:
        """Whether there are results inside this step."""
        return any(known.startswith(path) for known in self.steps)

    def has_outcome(self, path: str) -> bool:
        """Whether ``replay`` can answer for this step."""
        return path in self.steps or path in self.failures

    async def replay(self, path: str) -> Any:
        """Return the step's record or raise its failure, after those of the steps that had ended before it."""
        while path in self._due and next(iter(self._due)) != path:
            try:
                await asyncio.wait_for(self._advanced.wait(), ORDER_S)
            except asyncio.TimeoutError:
                self._pass_all_before(path)
        self._pass(path)
        if path in self.failures:
            raise load_failure(self.failures[path])
        return self.steps[path]

    def _pass(self, path: str) -> None:
        self._due.pop(path, None)
        self._advanced.set()
        self._advanced = asyncio.Event()

    def _pass_all_before(self, path: str) -> None:
        if path in self._due:  # else a later step has passed it over meanwhile
            for skipped in list(takewhile(lambda due: due != path, self._due)):
                self._pass(skipped)

    def forget_failure(self, path: str) -> None:
        """The failure has ended an attempt, so its step runs again."""
        self.failures.pop(path, None)
        self._due.pop(path, None)

    def forget(self, path: str) -> None:
        """Make a step run again, however it has ended."""
        self.steps.pop(path, None)
        self.forget_failure(path)

    async def wait_if_cancelled(self, path: str) -> None:
        """Give the agent the time to cancel a step as it did before."""
        if path in self.cancelled:
            await asyncio.sleep(self.cancelled[path] + CANCELLED_S)
            del self.cancelled[path]
