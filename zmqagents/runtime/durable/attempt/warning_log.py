"""Reports the replay warnings and unread signals of one process's jobs to the log, to metrics and to tests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from zmqagents._logging import Log
from zmqagents._text import without_uuids
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.core.warnings import WarningKind
from zmqagents.runtime.durable.introspection import Site


class WarningLog:
    """Logs the replay warnings and unread signals of one process's jobs, and counts both by agent type."""

    def __init__(self, counts: Counter[str], unread_signals: Counter[str]) -> None:
        self._unread_signals = unread_signals
        self._counts = counts
        self._log = Log()
        self.listener: Callable[[str, Site | None], None] | None = None

    def add(
        self,
        job: DurableMessage,
        kind: WarningKind,
        text: str,
        site: Site | None,
        *,
        is_stored: bool,
        log_name: str = "",
    ) -> None:
        """Log a warning once per kind and handler. Count and report it only if the job has stored it.

        ``log_name`` replaces the name that the kind gives the record.
        """
        agent_type = without_uuids(agent_type_of(job.agent))
        log_name = log_name or kind.log_name
        if self._log.is_due(log_name, (agent_type, job.type_name)):
            self._log.warning(log_name, "%s: %s. This is logged once for each handler", job.label, text)
        if is_stored:
            self._counts[agent_type] += 1
            if self.listener is not None and kind is not WarningKind.DECLINED_CALL:
                self.listener(f"{job.label}: {text}", site)

    def add_stop(self, job: DurableMessage, text: str, site: Site | None) -> None:
        """Report to tests that a job has stopped. Its transition logs that."""
        if self.listener is not None:
            self.listener(f"{job.label}: {text}", site)

    def add_varying_fields(self, job: DurableMessage, names: list[str]) -> None:
        """Log, once per class, that each attempt computes these fields of the job's message anew.

        This is not a replay warning, since the handler may never use them.
        """
        self._log.warn_once(
            "job-fields-vary",
            job.type_name,
            "%s: its %s was stored without %s, so the default_factory gives another value in each attempt. Let the"
            " sender set it, or use ctx.message_id or a step instead. This is logged once for each class",
            job.label,
            job.type_name,
            ", ".join(names),
        )

    def add_unread_signals(self, job: DurableMessage, names: list[str]) -> None:
        """Log and count the signals that a finished job has not read."""
        self._unread_signals[without_uuids(agent_type_of(job.agent))] += len(names)
        self._log.warning(
            "signals-unread",
            "%s succeeded with unread signals: %.200r. `zmqagents jobs show` lists them. To handle every signal, end"
            " the job with a wait_for_signal(..., timeout_s=0) that times out",
            job.label,
            dict(Counter(names)),
        )
