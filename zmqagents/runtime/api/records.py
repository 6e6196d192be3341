"""The stored form of jobs and reminders, for the layers that read a store or commit records with a state."""

from zmqagents.runtime.durable.core.entries import label_of
from zmqagents.runtime.durable.core.message import DurableMessage, Kind, Payload
from zmqagents.runtime.durable.store.journal_records import Signal, entry_in
from zmqagents.runtime.durable.store.reports import OutcomeReport, reporter_type
from zmqagents.runtime.durable.store.storage import Codec, message_of, messages_in
from zmqagents.runtime.schema import (
    ENTRIES,
    MAILBOX,
    MESSAGE,
    REMINDER_ROWS,
    split_key,
)

__all__ = [
    "ENTRIES",
    "MAILBOX",
    "MESSAGE",
    "REMINDER_ROWS",
    "Codec",
    "DurableMessage",
    "Kind",
    "OutcomeReport",
    "Payload",
    "Signal",
    "entry_in",
    "label_of",
    "message_of",
    "messages_in",
    "reporter_type",
    "split_key",
]
