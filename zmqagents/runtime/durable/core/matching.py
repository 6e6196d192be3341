"""Which stored entry belongs to a step.

A step is identified by its name, and the count of equal names within the enclosing step. Arguments can't serve alone,
since prompts contain timestamps; nor can the position among other names, since deploys reorder code. But the count of
a name that concurrent tasks share depends on their timing outside steps, so there a digest of the arguments decides.
So does it in a loop whose items come in another order, as those of a set do in another process.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto
from typing import Protocol

from msgspec import Struct, field


class Digested(Protocol):
    """A stored step."""

    @property
    def digest(self) -> bytes:
        """Of its arguments; empty if that is unknown."""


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
    is_reordered: bool = False
    """Whether a loop's item was found under another count. That proves that its arguments identify it."""
    guessed: set[bytes] = field(default_factory=set)
    """The digests of the entries that went to steps with other arguments."""
    by_digest: dict[bytes, list[int]] | None = None
    """A cache: the counts of its stored entries, in descending order."""
    recurring: set[bytes] = field(default_factory=set)
    """The digests that several of them have."""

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


def match_arguments(use: NameUse, stored: Mapping[int, Digested], digest: bytes) -> Match:
    """The first unclaimed entry that has this digest. ``stored`` has the entries of one name, by count."""
    if use.by_digest is None:
        use.by_digest = {}
        for count in sorted(stored, reverse=True):
            use.by_digest.setdefault(stored[count].digest, []).append(count)
        use.recurring = {one for one, counts in use.by_digest.items() if len(counts) > 1}
    counts = use.by_digest.get(digest, [])
    while counts and use.is_claimed(counts[-1]):
        counts.pop()
    if counts:
        return Match(MatchKind.STORED, counts[-1])
    has_unclaimed = use.next_count in stored or not all(map(use.is_claimed, stored))
    return Match(MatchKind.AMBIGUOUS if has_unclaimed else MatchKind.NEW, use.next_count)


def match_step(use: NameUse, stored: Mapping[int, Digested], digest: bytes, *, is_loop: bool) -> Match:
    """For a job's step: the next entry, unless its arguments differ. ``use`` learns whether a loop was reordered."""
    is_swapped = digest in use.guessed  # too late: another task has taken this one's entry
    following = stored.get(use.next_count)
    if not is_swapped and (following is None or following.digest in (b"", digest)):
        return Match(MatchKind.NEW if following is None else MatchKind.STORED, use.next_count)
    equal = match_arguments(use, stored, digest)
    # Arguments that recur in a loop may be a list which its steps change, and which a replay leaves as it was.
    if equal.kind is MatchKind.STORED and not (is_loop and digest in use.recurring):
        use.is_reordered = is_loop
        return equal
    if use.is_reordered and not is_swapped and digest not in use.recurring:  # a new item
        return Match(MatchKind.NEW, use.unused_count(stored))
    return Match(MatchKind.AMBIGUOUS, use.next_count)


def take_next(use: NameUse, stored: Mapping[int, Digested], *, is_loop: bool) -> None:
    """An ambiguous step takes the next entry. The step that this belonged to will then be ambiguous too."""
    following = stored.get(use.next_count)
    if following is not None and not (is_loop and following.digest in use.recurring):
        use.guessed.add(following.digest)
