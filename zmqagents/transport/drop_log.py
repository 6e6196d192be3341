"""Logs dropped input and failed connections.

The first of a kind is logged at once, later ones as a count, so that a flood can't fill the log.
"""

from __future__ import annotations

from zmqagents._logging import Log

EVERY_S = 10.0
REJECTED_EVERY_S = 60.0  # people have to fix keys
FRESH_S = 120.0  # a refused peer tries again at least once a minute
MAX_SENDERS = 256  # beyond it, all share one line


class DropLog:
    """Reports dropped input by sender, and failed connections by host."""

    def __init__(self, logger: Log) -> None:
        self._logger = logger
        self._senders: dict[str, tuple[float, int]] = {}  # label -> (time of the next report, drops since the last)
        self._hosts: dict[str, tuple[float, int]] = {}
        self._refusals: dict[str, tuple[float, str]] = {}

    def report(self, label: str, text: str, now_s: float) -> None:
        """Log or count that something from ``label`` was dropped; ``text`` says why."""
        label = _bounded(self._senders, label, "other senders")
        more = _due(self._senders, label, now_s, EVERY_S)
        if more is not None:
            self._logger.warning("peer-message-dropped", "dropped a message from %s: %s%s", label, text, more)

    def report_rejected(self, host: str, text: str, now_s: float) -> None:
        """Log or count a failed connection with ``host``; ``text`` says why. Both directions share a line."""
        host = _bounded(self._hosts, host, "other hosts")
        self.note(host, f"no connection with {host}: {text}", now_s)
        more = _due(self._hosts, host, now_s, REJECTED_EVERY_S)
        if more is not None:
            self._logger.warning("peer-rejected", "no connection with %s: %s%s", host, text, more)

    def note(self, subject: str, text: str, now_s: float) -> None:
        """Remember why ``subject`` can't be reached or used, in place of an earlier reason."""
        if subject in self._refusals or len(self._refusals) < MAX_SENDERS:
            self._refusals[subject] = now_s, text

    def forget(self, subject: str) -> None:
        """Forget the problem with ``subject``."""
        self._refusals.pop(subject, None)

    def refusals(self, now_s: float) -> list[str]:
        """Return the recent problems, newest first."""
        self._refusals = {name: refusal for name, refusal in self._refusals.items() if now_s - refusal[0] < FRESH_S}
        return [text for _, text in sorted(self._refusals.values(), reverse=True)]


def _bounded(seen: dict[str, tuple[float, int]], label: str, others: str) -> str:
    return label if label in seen or len(seen) < MAX_SENDERS else others


def _due(seen: dict[str, tuple[float, int]], label: str, now_s: float, every_s: float) -> str | None:
    """Return the suffix for the next line, with the number of lines left out; None if it is too early for a line."""
    next_s, silent = seen.get(label, (now_s, 0))
    if now_s < next_s:
        seen[label] = (next_s, silent + 1)
        return None
    seen[label] = (now_s + every_s, 0)
    return f" ({silent} more since the last report)" if silent else ""
