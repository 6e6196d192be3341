"""Matches the steps, submissions and signals of a replay to their stored journal entries.

A step is identified by its name and occurrence number within the enclosing step, such as the second "search". Arguments
would be an unstable identity, since prompts contain timestamps. So would the position among all steps, since deploys
reorder code.

When concurrent asyncio tasks use the same step name, the numbering depends on timing, so those steps are matched by a
hash of their arguments. If no hash matches, they are matched in call order, skipping entries known to belong to another
task.

*Rejected:* matching the steps of a sequential loop by their arguments too. A loop whose arguments have merely changed
(today's date, say) can't be told from a loop whose items were reordered.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Protocol

from msgspec import Struct, field


class Digested(Protocol):
    """A stored step that has a digest of its arguments."""

    @property
    def fingerprint(self) -> bytes:
        """The digest that tells the step from concurrent steps with the same name; empty if unknown."""


class MatchKind(Enum):
    """Whether the journal has an entry for a step that the handler has requested."""

    STORED = auto()
    NEW = auto()
    AMBIGUOUS = auto()
    """Unmatched entries have the step's name but different arguments: the arguments changed, or the step is new."""


class Match(Struct, frozen=True, gc=False):
    """The result of looking a step up among the stored entries with its name."""

    kind: MatchKind
    count: int
    """The step's occurrence number among the steps with its name, counting from 0.

    If ``kind`` is AMBIGUOUS, this is the lowest number that is not assigned yet.
    """


class NameUse(Struct):
    """Tracks which journal entries with one name have been matched to (*claimed* by) this attempt's steps.

    Steps with the same name are numbered from 0. That occurrence number is called a *count*.
    """

    next_count: int = 0
    """The lowest occurrence number (0 for the first step with this name) that this attempt has not assigned yet."""
    claimed: set[int] = field(default_factory=set)
    """The occurrence numbers of this step name that were assigned out of order, and so lie above ``next_count``."""
    by_digest: dict[bytes, list[int]] | None = None
    """A cache from a hash of arguments to the occurrence numbers of the stored steps that had them, highest first."""

    def is_claimed(self, count: int) -> bool:
        """Return whether a step of this attempt has taken this occurrence of the name."""
        return count < self.next_count or count in self.claimed

    def claim(self, count: int) -> None:
        """Mark this occurrence of the name as taken, and advance ``next_count`` to the first free one."""
        self.claimed.add(count)
        while self.next_count in self.claimed:
            self.claimed.remove(self.next_count)
            self.next_count += 1

    def unused_count(self, stored: Mapping[int, Digested]) -> int:
        """Return an occurrence number for a new step with this name, above all that are stored or already assigned."""
        return max([self.next_count - 1, *stored, *self.claimed]) + 1

    def find(self, stored: Mapping[int, Digested], digest: bytes) -> int | None:
        """Return the key of the first unmatched step in ``stored`` that has this argument hash, or None."""
        if self.by_digest is None:
            self.by_digest = {}
            for count in sorted(stored, reverse=True):
                self.by_digest.setdefault(stored[count].fingerprint, []).append(count)
        counts = self.by_digest.get(digest, [])
        while counts and self.is_claimed(counts[-1]):
            counts.pop()
        return counts[-1] if counts else None


def match_arguments(use: NameUse, stored: Mapping[int, Digested], digest: bytes) -> Match:
    """Match a replayed step to an unmatched entry in ``stored`` whose argument hash equals ``digest``.

    Conversation turns use this instead of matching by call order, since each of their steps stores that hash.
    """
    if (count := use.find(stored, digest)) is not None:
        return Match(MatchKind.STORED, count)
    has_unclaimed = use.next_count in stored or not all(map(use.is_claimed, stored))
    return Match(MatchKind.AMBIGUOUS if has_unclaimed else MatchKind.NEW, use.next_count)


def match_step(use: NameUse, stored: Mapping[int, Digested], digests: Collection[bytes], *, is_shared: bool) -> Match:
    """Match a job's step to a stored journal entry with the same name, normally the next one not matched yet.

    If concurrent asyncio tasks use the name (``is_shared``), an entry with equal arguments takes precedence.
    ``digests`` holds the hashes of the step's arguments, one for each hash format that stored entries may use.
    """
    following = stored.get(use.next_count)
    if following is not None and (not following.fingerprint or following.fingerprint in digests):
        return Match(MatchKind.STORED, use.next_count)
    # Concurrent tasks may reach a name in another order than they did in the earlier attempt.
    counts = [count for digest in digests if is_shared and (count := use.find(stored, digest)) is not None]
    if counts:
        return Match(MatchKind.STORED, min(counts))
    return Match(MatchKind.NEW if following is None else MatchKind.AMBIGUOUS, use.next_count)
