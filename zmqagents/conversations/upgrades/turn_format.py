"""The rules by which an unfinished turn has named and stored its steps.

A replay finds a record only under the name and key that it was stored with, and those can't be converted. So a turn
ends under the rules of the release that has begun it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Literal


@dataclass
class TurnFormat:
    """One turn's rules; by default the present ones. The fields have their stored names: ask the properties."""

    is_legacy: bool = False
    """Whether the turn has the format of release 0.3.0, which later ones have also used beside that release."""
    predates_0_9_0: bool = False
    callee_steps: Literal["labelled", "unlabelled", "unrecorded", "unknown"] = "labelled"
    """How the steps of local callees are noted.

    They are ``labelled`` with their call. Releases up to 0.11.0 have noted them ``unlabelled``, and 0.12.0 has left
    them ``unrecorded``. None of those says so, and it is ``unknown`` until a callee takes a step.
    """
    predates_own_work: bool = False
    """Whether a release up to 0.13.0 has begun the turn."""

    # -- what a replay asks --------------------------------------------------------------------------------------------

    @property
    def has_log(self) -> bool:
        """Whether notes beside the steps have the adapter's log, and say which steps are tools. If not, any may be."""
        return not self.is_legacy

    @property
    def wraps_handlers(self) -> bool:
        """Whether a workflow's handler and a user proxy's input function are steps, around those that they take."""
        return not self.is_legacy

    @property
    def escapes_data(self) -> bool:
        """Whether the prompt has its data in ASCII. The keys of steps and the texts of requests may contain it."""
        return self.predates_0_9_0

    @property
    def keys_rows_by_id(self) -> bool:
        """Whether a model call's key has the id of a database row in ``deps``, instead of the row's fields."""
        return not self.predates_0_9_0

    @property
    def records_callees(self) -> bool:
        """Whether local callees take steps."""
        return self.callee_steps != "unrecorded"

    @property
    def labels_callees(self) -> bool:
        """Whether the name of a local callee's step says which call it belongs to."""
        return self.callee_steps == "labelled"

    @property
    def notes_own_work(self) -> bool:
        """Whether the steps of tools and nodes, and a hosted function's calls, are steps of the turn.

        That changes the paths of the questions and steps inside them.
        """
        return not self.predates_own_work

    def meet_callee_step(self, step: tuple[str, str, str], keys: Iterable[Any]) -> None:
        """Find out from a callee's first step, as its path, name and key's digest, whether the notes' keys have it."""
        if self.callee_steps == "unknown":
            is_noted = any((path, name, digest) == step for path, name, _, digest, _ in keys)
            self.callee_steps = "unlabelled" if is_noted else "unrecorded"

    # -- in the notes of a paused turn ---------------------------------------------------------------------------------

    @classmethod
    def of_notes(cls, stored: Mapping[str, Any]) -> TurnFormat:
        """Return the format of a paused turn. Each member is missing from the releases that it describes."""
        return cls(
            is_legacy=stored.get("is_legacy", True),
            predates_0_9_0=stored.get("predates_0_9_0", True),
            callee_steps=stored.get("callee_steps", "unknown"),
            predates_own_work=stored.get("predates_own_work", True),
        )

    def stored(self) -> dict[str, Any]:
        """Return the members that ``of_notes`` reads."""
        return asdict(self)

    # -- in a job's journal --------------------------------------------------------------------------------------------

    @classmethod
    def without_notes(cls) -> TurnFormat:
        """Return the format of a job that has stored steps, and no note."""
        return cls(is_legacy=True, predates_own_work=True)

    @classmethod
    def of_first_note(cls, note: Mapping[str, Any]) -> TurnFormat | None:
        """Return the format that a turn's first note states; None for any other note."""
        if "is_legacy" not in note:
            return None
        return cls(
            is_legacy=note["is_legacy"],
            predates_0_9_0=note.get("predates_0_9_0", True),
            predates_own_work=note.get("predates_own_work", True),
        )

    def first_note(self) -> dict[str, Any]:
        """Return the members that ``of_first_note`` reads."""
        return {
            "is_legacy": self.is_legacy,
            "predates_0_9_0": self.predates_0_9_0,
            "predates_own_work": self.predates_own_work,
        }

    def include(self, job: TurnFormat) -> None:
        """Follow the rules of the turn's job too, whose earlier attempts may have run on another release."""
        self.is_legacy |= job.is_legacy
        self.predates_0_9_0 |= job.predates_0_9_0
        self.predates_own_work |= job.predates_own_work
