"""Reads a history in pages, from its transcript and its archive.

A page is found by a turn's id. An id can be used again once its turn has left the transcript, so the older turn is then
listed under an *alias*. Otherwise a reader who goes back page by page could return to the newer one, and never end.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from itertools import batched
from typing import Any, NamedTuple

from zmqagents.conversations.history.archive import PAGE_RECORDS, Archive, Extent
from zmqagents.conversations.history.stored_turns import StoredTurn, size_of, with_archived_contents
from zmqagents.conversations.history.transcript import Transcript

ENVELOPE_BYTES = 4 << 10  # for what a response has beside its turns


class Page(NamedTuple):
    """Consecutive turns, oldest first."""

    turns: list[StoredTurn]
    remaining: int
    """How many more of the wanted turns precede them, and have not fitted."""
    has_earlier: bool


@dataclass(frozen=True)
class HistoryPages:
    """A history as of one snapshot. Its methods raise what the store does."""

    transcript: Transcript
    state: Mapping[str, Any]
    """The agent's state, in its stored form."""
    archive: Archive
    max_history: int | None
    max_message_bytes: int

    @property
    def _extent(self) -> Extent:
        return self.transcript.archive or Extent("")

    @property
    def stop(self) -> int:
        """The number of the next turn."""
        return self._extent.stop + len(self.transcript.turns)

    @property
    def start(self) -> int:
        """The number of the oldest turn to list. Some that are beyond ``max_history`` may still be stored."""
        if self.max_history is None:
            return self._extent.start
        return max(self._extent.start, self.stop - self.max_history)

    async def number_of(self, turn_id: str) -> int | None:
        """Return the number of the turn with this id or alias, or None if the history lacks it."""
        extent = self._extent
        index = self.transcript.index_of(turn_id)
        if index is not None:
            return extent.stop + index
        if extent.start == extent.stop:
            return None
        if alias := re.fullmatch(f"{re.escape(extent.id)}-([0-9]{{1,15}})", turn_id):
            return int(alias[1]) if extent.start <= int(alias[1]) < extent.stop else None
        [number] = await self.archive.read([extent.number_by_id(turn_id)])
        if number is None or not extent.start <= number < extent.stop:
            return None
        # If an earlier state was loaded since, another turn may have taken that number.
        [turn] = await self.archive.read([extent.turn(number)])
        return number if turn is not None and turn["id"] == turn_id else None

    async def find(self, turn_id: str) -> StoredTurn | None:
        """Return the turn with this id or alias, with all its contents."""
        number = await self.number_of(turn_id)
        if number is None:
            return None
        page = await self._page(number, number + 1, is_whole=True)
        return next(iter(page.turns), None)

    async def before(self, stop: int, count: int, *, is_whole: bool) -> Page:
        """Return the last of ``count`` turns before this number that fit into a message.

        Unless ``is_whole``, a turn whose contents are archived is returned as its stub.
        """
        return await self._page(max(stop - count, self.start), stop, is_whole=is_whole)

    async def _page(self, start: int, stop: int, *, is_whole: bool) -> Page:
        extent = self._extent
        turns: dict[int, StoredTurn] = {}
        stubs = []
        remaining = 0
        left_bytes = self.max_message_bytes // 2  # a transcript's turns take about a quarter, so they need one page
        async with aclosing(self._newest_first(start, stop)) as listed:
            async for number, turn in listed:
                # A message and its response may each have fitted into a message, but not together.
                needs_contents = is_whole and 0 < turn.get("archived", 0) <= self.max_message_bytes - ENVELOPE_BYTES
                left_bytes -= turn["archived"] if needs_contents else turn["bytes"] or size_of(turn)
                if left_bytes < 0 and turns:
                    remaining = number + 1 - start
                    break
                turns[number] = turn
                if needs_contents:
                    stubs.append(number)
        for number, whole in zip(stubs, await self.archive.read(map(extent.whole, stubs)), strict=True):
            turns[number] = with_archived_contents(turns[number], whole)
        for number in await self._shadowed(turns):
            turns[number] = {**turns[number], "id": f"{extent.id}-{number}"}
        return Page(list(turns.values())[::-1], remaining, has_earlier=start + remaining > self.start)

    async def _newest_first(self, start: int, stop: int) -> AsyncGenerator[tuple[int, StoredTurn]]:
        """Yield the turns with these numbers. Some are missing if the previous release has dropped them."""
        extent = self._extent
        if stop > max(start, extent.stop):
            latest = self.transcript.latest(stop - max(start, extent.stop), self.state, end=stop - extent.stop)
            for age, turn in enumerate(reversed(latest), 1):
                yield stop - age, turn
        for numbers in batched(reversed(range(start, min(stop, extent.stop))), PAGE_RECORDS, strict=False):
            for number, stored in zip(numbers, await self.archive.read(map(extent.turn, numbers)), strict=True):
                if stored is not None:
                    yield number, stored

    async def _shadowed(self, turns: Mapping[int, StoredTurn]) -> list[int]:
        """Return the numbers of those turns whose ids don't lead to them."""
        extent = self._extent
        ids = {number: turn["id"] for number, turn in turns.items() if number < extent.stop}
        if not ids:
            return []
        latest_ids = {turn["id"] for turn in self.transcript.turns}
        indexed = await self.archive.read(map(extent.number_by_id, ids.values()))
        pairs = zip(ids, indexed, strict=True)
        return [number for number, found in pairs if found != number or ids[number] in latest_ids]
