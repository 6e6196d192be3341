"""What the adapters of agent frameworks do to a job's journal besides running steps."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.execution.control import Control
from zmqagents.runtime.durable.execution.journal import MAX_JOURNAL_BYTES, Journal
from zmqagents.runtime.durable.execution.outcomes import OutcomeCodec


class AdapterNotes:
    """For one attempt; see the functions of ``jobs/steps.py``."""

    def __init__(self, journal: Journal, outcomes: OutcomeCodec, control: Control) -> None:
        self._journal = journal
        self._outcomes = outcomes
        self._control = control
        self._now_ms = journal.now_ms

    def release_steps(self, paths: Iterable[tuple[str, ...]]) -> None:
        """See ``release_steps``."""
        found = (self._journal.entries.find("step", tuple((name, 0) for name in names)) for names in paths)
        self._journal.release(entry for entry in found if entry is not None and entry.has_ended)

    def add(self, note: Any) -> None:
        """See ``add_note``."""
        if not self._control.is_closed:
            body = self._outcomes.encode_note(note, MAX_JOURNAL_BYTES - self._journal.entries.size_bytes)
            count = len(self._journal.entries.names_in(()).get(("note", ""), ()))
            self._journal.append(Entry("note", (("", count),), self._now_ms()), body)

    def earlier(self) -> list[Any]:
        """See ``notes``."""
        entries = self._journal.entries.names_in(()).get(("note", ""), {}).values()
        earlier = (entry for entry in entries if entry.index < self._journal.loaded_count)
        return [self._outcomes.decode_note(self._journal.body_of(entry)) for entry in earlier]

    def has_stored_steps(self) -> bool:
        """Whether an earlier attempt has stored a step."""
        return any(
            entry.kind == "step" and entry.index < self._journal.loaded_count
            for entry in self._journal.entries.within(())
        )
