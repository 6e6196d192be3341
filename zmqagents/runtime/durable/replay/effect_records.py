"""The two forms of a job's effect: as this attempt holds it in memory, and as an earlier one has stored it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec import Struct

from zmqagents.runtime.durable.core.entries import EffectKind, Ending, Entry
from zmqagents.runtime.durable.replay.deferred_copies import DeferredCopy
from zmqagents.runtime.durable.store.journal_records import StepOutput


class Effect(Struct, eq=False):
    """A call, event or reminder of this attempt."""

    kind: EffectKind
    name: str
    digest: bytes
    """The hash of its message; empty while ``message`` stands for that."""
    seen: int
    is_own: bool
    """Whether the handler's own task makes it."""
    handled: BaseException | None
    """The exception that the handler was handling when it began, if any."""
    message: DeferredCopy | None = None
    message_id: bytes = b""
    is_awaited: bool = False
    """Whether another task makes it, and the handler has awaited that task to its end."""
    outcome: Ending = ""
    ended_ms: int = 0
    """When the handler has cancelled it. Any other counts as having ended when it is stored."""
    output: StepOutput | None = None
    """The response and its parts; None for an event, if they can't be stored, or while ``response`` has them."""
    response: DeferredCopy | None = None
    error: BaseException | None = None
    entry: Entry | None = None


class Records:
    """The stored effects that a replay has not reached."""

    def __init__(self, entries: Iterator[Entry]) -> None:
        self._by_message: dict[tuple[str, bytes], dict[int, Entry]] = {}
        self._by_position: dict[tuple[str, int], dict[int, Entry]] = {}
        self.copies: Counter[tuple[str, bytes]] = Counter()
        """How many records each message had."""
        for entry in sorted(entries, key=lambda entry: entry.path[0][1]):
            self.copies[entry.path[0][0], entry.arguments] += 1
            for group in self._groups_of(entry):
                group[entry.index] = entry

    def _groups_of(self, entry: Entry) -> Iterator[dict[int, Entry]]:
        name = entry.path[0][0]
        if not entry.renamed and entry.outcome != "abandoned":
            yield self._by_position.setdefault((name, entry.seen[0]), {})
        for digest in filter(None, (entry.arguments, entry.closure)):
            yield self._by_message.setdefault((name, digest), {})

    def equal_to(self, effect: Effect) -> Iterator[Entry]:
        """Yield the records with the effect's message, and then those with its id."""
        for digest in (effect.digest, effect.message_id):
            yield from self._by_message.get((effect.name, digest), {}).values()

    def in_place_of(self, effect: Effect) -> Entry | None:
        """Return a record with the effect's name that began after the same outcome, if any."""
        return next(iter(self._by_position.get((effect.name, effect.seen), {}).values()), None)

    def remove(self, entry: Entry) -> None:
        """Forget a record that the replay has reached."""
        for group in self._groups_of(entry):
            group.pop(entry.index, None)
