"""The records that hold what a conversation's state has no room for: old turns, and the contents of large ones.

Turns are numbered from the conversation's first. An archive has these records, by name:

- ``whole/NUMBER``: a turn with all its contents. What remains in its place is its *stub*, which has ``archived``.
- ``turn/NUMBER``: a turn that has left the state, or its stub. So these records are small, and are read in bulk.
- ``id/DIGEST``: the number of the newest such turn with that id.

Records are committed with the state that has given them up. Without a store for records, they stay in memory, and the
saved state carries as many as fit. The runtime deletes an archive that no state names any more.

*Rejected:* a record for each new turn. The latest turns have to be in the state anyway: for repeated ids, for
``TurnContext.history``, and for the previous release.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from zmqagents.conversations.history.stored_turns import size_of

CARRIED_KEY = "archived_turns"
"""The member of a saved state that carries the records, if no store has them."""
PAGE_RECORDS = 256  # in one request to the store

ReadRecords: TypeAlias = Callable[[Sequence[str]], Awaitable[list[bytes | None]]]
"""Returns the bodies of a conversation's stored records, by their names."""


class Extent(NamedTuple):
    """What a transcript knows of its archive."""

    id: str
    """Random, so that a new conversation under the same key never finds the records of an earlier one."""
    start: int = 0
    """The number of the oldest turn that is not deleted."""
    stop: int = 0
    """The number of the transcript's first turn."""
    size_bytes: int = 0
    """The size of the archived turns, which counts toward a user's quota."""

    def whole(self, number: int) -> str:
        """Return the name of the record with a stub's contents."""
        return f"{self.id}/whole/{number}"

    def turn(self, number: int) -> str:
        """Return the name of the record with a turn that has left the state."""
        return f"{self.id}/turn/{number}"

    def number_by_id(self, turn_id: str) -> str:
        """Return the name of the record with such a turn's number."""
        digest = hashlib.blake2b(turn_id.encode(errors="surrogatepass"), digest_size=16).hexdigest()
        return f"{self.id}/id/{digest}"


class Archive:
    """One conversation's records. Reads include the changes that are not committed yet."""

    def __init__(self, read_records: ReadRecords) -> None:
        self._read_records = read_records
        self._unsent: dict[str, Any] = {}
        """The values that no commit has taken, by name. None stands for a deletion."""
        self._sent: dict[str, Any] = {}
        """Those whose commit may be in progress."""
        self._sizes: dict[str, int] = {}

    @property
    def has_unsent(self) -> bool:
        """Whether any change is only in memory."""
        return bool(self._unsent)

    def change(self, values: Mapping[str, Any]) -> None:
        """Set these records, and delete those whose value is None."""
        self._unsent.update(values)
        for name in values:
            self._sizes.pop(name, None)

    def drop_unsent(self, *, except_for: Extent | None = None) -> None:
        """Forget the changes that are only in memory, other than those of this archive."""
        own = () if except_for is None else f"{except_for.id}/"
        self._unsent = {name: value for name, value in self._unsent.items() if name.startswith(own)}
        self._sizes.clear()

    def drop_deletions(self) -> None:
        """Forget the deleted records, since no store has them."""
        self._unsent = {name: value for name, value in self._unsent.items() if value is not None}

    async def read(self, names: Iterable[str]) -> list[Any]:
        """Return the records' values; None for each that is missing or damaged. Raises what the store does."""
        names = list(names)
        found = {name: held[name] for held in (self._sent, self._unsent) for name in names if name in held}
        stored = [name for name in names if name not in found]
        for start in range(0, len(stored), PAGE_RECORDS):
            page = stored[start : start + PAGE_RECORDS]
            bodies = await self._read_records(page)
            found.update(zip(page, map(_value_of, bodies), strict=True))
        return [found[name] for name in names]

    def take_unsent(self) -> dict[str, bytes | None]:
        """Return the bodies for the next commit, by name. Call ``note_committed`` after it."""
        bodies = {name: None if value is None else json.dumps(value).encode() for name, value in self._unsent.items()}
        self._sent.update(self._unsent)
        self.drop_unsent()
        return bodies

    def note_committed(self) -> None:
        """Note that the store has all the writes that were taken."""
        self._sent.clear()

    def carried(self, max_bytes: int) -> tuple[dict[str, Any], int]:
        """Return the records in memory that fit into so many bytes of JSON, and the number of the others.

        Turns go before the contents of large ones, and the newest of each go first.
        """
        records = {}
        names = [name for name, value in reversed(self._unsent.items()) if value is not None]
        for name in sorted(names, key=lambda name: "/whole/" in name):
            if name not in self._sizes:
                self._sizes[name] = size_of({name: self._unsent[name]})
            if self._sizes[name] <= max_bytes:
                max_bytes -= self._sizes[name]
                records[name] = self._unsent[name]
        return {name: records[name] for name in reversed(names) if name in records}, len(names) - len(records)


def _value_of(body: bytes | None) -> Any:
    if body is None:
        return None
    try:
        return json.loads(body)
    except ValueError:  # one damaged turn must not hide the others
        return None
