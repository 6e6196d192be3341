"""The result of a check."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum

from zmqagents._secrets import redacted


class Severity(Enum):
    """How serious a finding is. With ``FAIL`` something will not work; with ``WARN`` it may not, or not as expected."""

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
        """Return the finding as JSON."""
        return {
            "check": self.check,
            "status": self.status.value,
            "seen": self.seen,
            "advice": self.advice or None,
        }


def ok(check: str, seen: str) -> Finding:
    """Return a finding that all is well."""
    return Finding(check, Severity.OK, redacted(seen))


def warn(check: str, seen: str, advice: str) -> Finding:
    """Return a finding about something that may not be intended."""
    return Finding(check, Severity.WARN, redacted(seen), redacted(advice))


def fail(check: str, seen: str, advice: str) -> Finding:
    """Return a finding about something that will not work."""
    return Finding(check, Severity.FAIL, redacted(seen), redacted(advice))
