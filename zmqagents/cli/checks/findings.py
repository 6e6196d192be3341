"""The result of a check."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from zmqagents._secrets import redacted


class Severity(Enum):
    """``FAIL``: something will not work. ``WARN``: something may not work, or not as expected."""

    OK = "ok"
    WARN = "warn"
    FAIL = "fail"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    check: str
    status: Severity
    seen: str
    advice: str = ""
    """What to do; empty if there is nothing to do."""

    def as_document(self) -> dict[str, str | None]:
        """The finding as JSON."""
        return {
            "check": self.check,
            "status": self.status.value,
            "seen": self.seen,
            "advice": self.advice or None,
        }


def ok(check: str, seen: str) -> Finding:
    """Everything is fine."""
    return Finding(check, Severity.OK, redacted(seen))


def warn(check: str, seen: str, advice: str) -> Finding:
    """This may or may not be intended."""
    return Finding(check, Severity.WARN, redacted(seen), redacted(advice))


def fail(check: str, seen: str, advice: str) -> Finding:
    """Something will not work."""
    return Finding(check, Severity.FAIL, redacted(seen), redacted(advice))
