"""Keeps what one place has sent from being taken for another's.

A *place* is code that is no step, but that a replay skips once it has finished: a graph's node, task or tool call, or
an output function. Its adapter names it in ``current_place``. Messages are recognized by their position, as in "the
second submit to the ledger". If a whole handler shared one count, the next sender would take a skipped place's message
for its own.

The rule: **what a place has sent or awaited is stored with the place's name, and a replay gives it to no other code.**

- Submits, signals, awaited results and nested steps have an ``Entry.place``, by which ``identities.py`` matches them.
- Events and calls have no entries. Equal ones differ by a number, and this module stores which place had which. A
  replay skips a place only because of an adapter's note, so the numbers go into that note, and cost no write.

The name is in no id, so a first attempt derives the same ids as release 0.10.0, which can continue the job.

*Rejected:*

- ``step_prefix`` as the place. Reading it makes a finished output function run again, and it changes when a turn is
  retried after a later one.
- The place in an event's token. An upgrade or a rollback would repeat the events of each unfinished node.
- An entry for each event, which would fill the journal of a node that reports its progress.
- Ids for a node's calls outside steps. A retried node would get stale responses instead of fresh ones.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable

from zmqagents.runtime.durable.core.entries import Entry, SentByPlace


class MessageNumbers:
    """Numbers one attempt's equal events, and the equal calls of its steps. ``notes`` are from earlier attempts."""

    def __init__(self, notes: Iterable[Entry]) -> None:
        self._reserved: set[tuple[str, int]] = set()
        """The contents and numbers that belong to some place."""
        self._unrepeated: dict[tuple[str, str], deque[int]] = {}
        """The reserved numbers that this attempt has not used yet, by place and content."""
        self._unstored: SentByPlace = {}
        for note in notes:
            for place, sent in (note.sent or {}).items():
                self._reserved.update(sent)
                for content, number in sent:
                    self._unrepeated.setdefault((place, content), deque()).append(number)

    def next(self, place: str, content: str, counts: Counter[str]) -> int:
        """Return the next number that ``place`` had for this content, or else the lowest that no place has.

        ``counts`` has the last of those free numbers for each content, and is advanced.
        """
        own = self._unrepeated.get((place, content))
        if own:
            return own.popleft()
        # Another place may have used this number just before a crash. That place then runs again too, and sends an
        # equal message with the next number, so the two only swap.
        number = counts[content] + 1
        while (content, number) in self._reserved:
            number += 1
        counts[content] = number
        if place:
            self._unstored.setdefault(place, []).append((content, number))
        return number

    def store_in(self, note: Entry) -> None:
        """Add the numbers that places have taken since the last note to a new one."""
        if self._unstored:
            note.sent = self._unstored
            self._unstored = {}
