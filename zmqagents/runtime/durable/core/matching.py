"""Which stored entry belongs to a step, a submission or a signal.

A step is identified by its name, and the count of equal names within the enclosing step. Arguments can't serve, since
prompts contain timestamps; nor can the position among other names, since deploys reorder code. But the count of a name
that concurrent tasks share depends on their timing outside steps, so there a digest of the arguments decides.
If none is equal, the order does, among the entries that no other task is known to have made.

*Rejected:* matching the items of one task's loop by their arguments. A loop that passes today's date is not reordered,
and nothing tells it from one that is.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Protocol

from msgspec import Struct, field


class Digested(Protocol):
    """A stored step."""

    @property
    def fingerprint(self) -> bytes:
        """The digest that identifies it among concurrent steps; empty if that is unknown."""


class MatchKind(Enum):
    """What is stored for a step."""

    STORED = auto()
    NEW = auto()
    AMBIGUOUS = auto()
    """Entries are left, but none has its arguments. Either those have changed, or it is another step."""


class Match(Struct, frozen=True, gc=False):
    """The answer for one step."""

    kind: MatchKind
    count: int
    """The count to claim; if it is ambiguous, the one that the order of the steps suggests."""


class NameUse(Struct):
    """The counts of one name that an attempt has claimed."""

    next_count: int = 0
    """The least count that has not been claimed."""
    claimed: set[int] = field(default_factory=set)
    """The greater ones that have."""
    by_digest: dict[bytes, list[int]] | None = None
    """A cache: the counts of its stored entries, in descending order."""

    def is_claimed(self, count: int) -> bool:
        """Whether a step of this attempt has it."""
        return count < self.next_count or count in self.claimed

    def claim(self, count: int) -> None:
        """A step takes this count."""
        self.claimed.add(count)
        while self.next_count in self.claimed:
            self.claimed.remove(self.next_count)
            self.next_count += 1

    def unused_count(self, stored: Mapping[int, Digested]) -> int:
        """One that no entry and no step has, nor any greater one."""
        return max([self.next_count - 1, *stored, *self.claimed]) + 1

    def find(self, stored: Mapping[int, Digested], digest: bytes) -> int | None:
        """The first unclaimed entry that has this digest. ``stored`` has the entries of the name, by count."""
        if self.by_digest is None:
            self.by_digest = {}
            for count in sorted(stored, reverse=True):
                self.by_digest.setdefault(stored[count].fingerprint, []).append(count)
        counts = self.by_digest.get(digest, [])
        while counts and self.is_claimed(counts[-1]):
            counts.pop()
        return counts[-1] if counts else None


def match_arguments(use: NameUse, stored: Mapping[int, Digested], digest: bytes) -> Match:
    """For a step of a turn, all of which store their digests when they begin."""
    if (count := use.find(stored, digest)) is not None:
        return Match(MatchKind.STORED, count)
    has_unclaimed = use.next_count in stored or not all(map(use.is_claimed, stored))
    return Match(MatchKind.AMBIGUOUS if has_unclaimed else MatchKind.NEW, use.next_count)


def match_step(use: NameUse, stored: Mapping[int, Digested], digests: Collection[bytes], *, is_shared: bool) -> Match:
    """For a job's step: the next entry, unless concurrent tasks share its name and another entry has its arguments.

    ``digests`` has those of the step in each form that an entry may have.
    """
    following = stored.get(use.next_count)
    if following is not None and (not following.fingerprint or following.fingerprint in digests):
        return Match(MatchKind.STORED, use.next_count)
    counts = [count for digest in digests if is_shared and (count := use.find(stored, digest)) is not None]
    if counts:
        return Match(MatchKind.STORED, min(counts))
    return Match(MatchKind.NEW if following is None else MatchKind.AMBIGUOUS, use.next_count)
