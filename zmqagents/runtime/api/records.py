"""The values that describe stored jobs, reminders, signals and archives. Their store stays in the runtime."""

from zmqagents.runtime.durable.core.message import DurableMessage, Kind, Payload
from zmqagents.runtime.durable.store.archives import archive_head_of, archive_record
from zmqagents.runtime.durable.store.journal_records import Signal
from zmqagents.runtime.durable.store.reports import OutcomeReport, reporter_type
from zmqagents.runtime.schema import archives_of

__all__ = [
    "DurableMessage",
    "Kind",
    "OutcomeReport",
    "Payload",
    "Signal",
    "archive_head_of",
    "archive_record",
    "archives_of",
    "reporter_type",
]
