"""The stored form of jobs and reminders, for the layers that read a store or commit records with a state."""

from zmqagents.runtime.durable.core.entries import label_of
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, Payload, RetryPolicy
from zmqagents.runtime.durable.reminders import new_reminder
from zmqagents.runtime.durable.store.journal_records import Signal, entry_in
from zmqagents.runtime.durable.store.reports import OutcomeReport, reporter_type
from zmqagents.runtime.durable.store.storage import Clock, Codec, MessageStore, message_of, messages_in
from zmqagents.runtime.schema import (
    APPROVALS,
    ENTRIES,
    MAILBOX,
    MESSAGE,
    REMINDER_ROWS,
    key_of,
    split_key,
)

__all__ = [
    "APPROVALS",
    "ENTRIES",
    "MAILBOX",
    "MESSAGE",
    "REMINDER_ROWS",
    "Body",
    "Clock",
    "Codec",
    "DurableMessage",
    "Kind",
    "MessageStore",
    "OutcomeReport",
    "Payload",
    "RetryPolicy",
    "Signal",
    "entry_in",
    "key_of",
    "label_of",
    "message_of",
    "messages_in",
    "new_reminder",
    "reporter_type",
    "split_key",
]
