"""Keeps what one replay scope has sent from being taken for another's.

A *replay scope* is code that is no step, but that a replay skips once it has finished: a graph's node, task or tool
call, or an output function. Its adapter names it in ``current_replay_scope``. Messages are recognized by their
position, as in "the second submit to the ledger". If a whole handler shared one count, the next sender would take a
skipped replay scope's message for its own.

The rule: **what a replay scope has sent or awaited is stored with the replay scope's name, and a replay gives it to no
other code.**

- Submits, signals, awaited results and nested steps have an ``Entry.replay_scope``, by which ``identities.py`` matches
  them.
- Events and calls have no entries. Equal ones differ by a number, and this module stores which replay scope had which.
  A replay skips one only because of an adapter's note, so the numbers go into that note, and cost no write.

A replay scope's name is a position, so work that a retry begins anew may get another one: a subgraph with a new input,
the tool calls of a model that was asked again, or a turn that a later one has overtaken. No replay skips the former
replay scopes any more, so their adapter *gives them up* (``Entry.given_up``). **An equal message from any code then
takes over what they have sent.** Other messages are still matched only within one replay scope. An overtaken turn also
gives up the submits and signals of its unfinished steps, which get new names. Their events and calls have the step's
name in their ids.

The name is in no id, so a journal without replay scopes derives the same ids.

*Rejected:*

- ``step_prefix`` as the replay scope. Reading it makes a finished output function run again, and it changes when a turn
  is retried after a later one.
- Erasing the name of a replay scope that is given up. Work that has kept its replay scope would repeat a message with a
  timestamp, and other work could get its result by position.
- The replay scope in an event's token. A journal without replay scopes would repeat its unfinished nodes' events.
- An entry for each event, which would fill the journal of a node that reports its progress.
- Ids for a node's calls outside steps. A retried node would get stale responses instead of fresh ones.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable

from zmqagents.runtime.durable.core.entries import Entry, SentByReplayScope


class MessageNumbers:
    """Numbers one attempt's equal events, and the equal calls of its steps. ``notes`` are from earlier attempts."""

    def __init__(self, notes: Iterable[Entry]) -> None:
        # A number is in two notes if it was given up and taken over. The later note counts.
        owners = {
            (content, number): (replay_scope, replay_scope in note.given_up)
            for note in notes
            for replay_scope, sent in (note.sent or {}).items()
            for content, number in sent
        }
        self._reserved = set(owners)
        """The contents and numbers that belong to some replay scope."""
        self._unrepeated: dict[tuple[str, str], deque[int]] = {}
        """The reserved numbers that this attempt has not used yet, by replay scope and content."""
        self._given_up: dict[str, deque[tuple[str, int]]] = {}
        """Likewise those of the replay scopes that are given up, each with its replay scope, by content."""
        self._unstored: SentByReplayScope = {}
        for (content, number), (replay_scope, is_given_up) in owners.items():
            self._add(replay_scope, content, number, is_given_up=is_given_up)

    def _add(self, replay_scope: str, content: str, number: int, *, is_given_up: bool) -> None:
        if is_given_up:
            self._given_up.setdefault(content, deque()).append((replay_scope, number))
        else:
            self._unrepeated.setdefault((replay_scope, content), deque()).append(number)

    def mark(self, is_selected: Callable[[str], bool], *, is_given_up: bool) -> None:
        """Give up the numbers that the selected replay scopes have not repeated, or return those numbers to them."""
        for content in list(self._given_up):
            for replay_scope, number in self._given_up.pop(content):
                self._add(replay_scope, content, number, is_given_up=is_given_up or not is_selected(replay_scope))
        for replay_scope, content in list(self._unrepeated):
            if is_given_up and is_selected(replay_scope):
                for number in self._unrepeated.pop((replay_scope, content)):
                    self._add(replay_scope, content, number, is_given_up=True)

    def next(self, replay_scope: str, content: str, counts: Counter[str]) -> int:
        """Return the next number that ``replay_scope`` had for this content, or else a given-up or a free one.

        ``counts`` has the last of those free numbers for each content, and is advanced.
        """
        own = self._unrepeated.get((replay_scope, content))
        if own:
            return own.popleft()
        if self._given_up.get(content):
            _, number = self._given_up[content].popleft()
        else:
            # Another replay scope may have used this number just before a crash. That replay scope then runs again too,
            # and sends an equal message with the next number, so the two only swap.
            number = counts[content] + 1
            while (content, number) in self._reserved:
                number += 1
            counts[content] = number
        if replay_scope:
            self._unstored.setdefault(replay_scope, []).append((content, number))
        return number

    def store_in(self, note: Entry) -> None:
        """Add the numbers that replay scopes have taken since the last note to a new one."""
        if self._unstored:
            note.sent = self._unstored
            self._unstored = {}
