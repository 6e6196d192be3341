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
        """A hash of the step's arguments; empty if unknown.

        A replay uses the hash to distinguish concurrent steps that have the same name.
        """


class MatchKind(Enum):
    """Whether the journal has an entry for a step that the handler has requested."""

    STORED = auto()
    NEW = auto()
    AMBIGUOUS = auto()
    """The journal has unmatched entries with the step's name, but their arguments differ.

    Either the step's arguments have changed, or the step is new.
    """


class Match(Struct, frozen=True, gc=False):
    """The result of searching the journal for a step's entry."""

    kind: MatchKind
    count: int
    """The step's occurrence number among the steps with its name, counting from 0.

    If ``kind`` is AMBIGUOUS, this is the lowest number that is not assigned yet.
    """


class NameUse(Struct):
    """Tracks one attempt's use of one step name.

    Steps with the same name are numbered from 0. That occurrence number is called a *count*, and identifies the step's
    journal entry. A count is *claimed* once the attempt has assigned it to a step.
    """

    next_count: int = 0
    """The lowest occurrence number (0 for the first step with this name) that this attempt has not assigned yet."""
    claimed: set[int] = field(default_factory=set)
    """The occurrence numbers above ``next_count`` that this attempt has already assigned to steps.

    Steps with the same name are numbered from 0, but concurrent steps can get their numbers out of order.
    """
    by_digest: dict[bytes, list[int]] | None = None
    """An index of the stored steps by argument hash; None until ``find`` builds it.

    Each value lists the occurrence numbers of the steps with that hash, highest first.
    """

    def is_claimed(self, count: int) -> bool:
        """Return whether this attempt has assigned the occurrence number ``count`` to a step.

        Steps with the same name are numbered from 0.
        """
        return count < self.next_count or count in self.claimed

    def claim(self, count: int) -> None:
        """Mark the occurrence number ``count`` as assigned to a step of this attempt.

        Steps with the same name are numbered from 0. ``next_count`` advances to the lowest unassigned number.
        """
        self.claimed.add(count)
        while self.next_count in self.claimed:
            self.claimed.remove(self.next_count)
            self.next_count += 1

    def unused_count(self, stored: Mapping[int, Digested]) -> int:
        """Return a fresh occurrence number for a new step.

        Steps with the same name are numbered from 0. The result exceeds every key of ``stored``, and every number that
        this attempt has assigned.
        """
        return max([self.next_count - 1, *stored, *self.claimed]) + 1

    def find(self, stored: Mapping[int, Digested], digest: bytes) -> int | None:
        """Find the first unmatched step in ``stored`` whose argument hash equals ``digest``.

        ``stored`` holds the journal's steps with one name, keyed by occurrence number. Return that key, or None if no
        step qualifies.
        """
        if self.by_digest is None:
            self.by_digest = {}
            for count in sorted(stored, reverse=True):
                self.by_digest.setdefault(stored[count].fingerprint, []).append(count)
        counts = self.by_digest.get(digest, [])
        while counts and self.is_claimed(counts[-1]):
            counts.pop()
        return counts[-1] if counts else None


def match_arguments(use: NameUse, stored: Mapping[int, Digested], digest: bytes) -> Match:
    """Find a step's journal entry by the hash of the step's arguments, ``digest``.

    ``stored`` holds the entries with the step's name. ``use`` tracks which entries are already matched, and those are
    skipped. Conversation turns match this way instead of by call order, because all their steps store a hash.
    """
    if (count := use.find(stored, digest)) is not None:
        return Match(MatchKind.STORED, count)
    has_unclaimed = use.next_count in stored or not all(map(use.is_claimed, stored))
    return Match(MatchKind.AMBIGUOUS if has_unclaimed else MatchKind.NEW, use.next_count)


def match_step(use: NameUse, stored: Mapping[int, Digested], digests: Collection[bytes], *, is_shared: bool) -> Match:
    """Find the journal entry for a step that a job's handler has called.

    ``stored`` holds the entries with the step's name, keyed by occurrence number. ``use`` tracks which entries are
    already matched. ``digests`` holds the hash of the step's arguments in each supported format.

    The step normally gets the first unmatched entry. Pass ``is_shared=True`` if concurrent asyncio tasks use the name.
    An entry with equal arguments is then preferred.
    """
    following = stored.get(use.next_count)
    if following is not None and (not following.fingerprint or following.fingerprint in digests):
        return Match(MatchKind.STORED, use.next_count)
    # Concurrent tasks may reach a name in another order than they did in the earlier attempt.
    counts = [count for digest in digests if is_shared and (count := use.find(stored, digest)) is not None]
    if counts:
        return Match(MatchKind.STORED, min(counts))
    return Match(MatchKind.NEW if following is None else MatchKind.AMBIGUOUS, use.next_count)
