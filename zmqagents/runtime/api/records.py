"""The values that describe stored jobs, reminders and signals. Their keys and their store stay in the runtime."""

from zmqagents.runtime.durable.core.message import DurableMessage, Kind, Payload
from zmqagents.runtime.durable.store.mailboxes import Signal
from zmqagents.runtime.durable.store.reports import OutcomeReport, reporter_type

__all__ = ["DurableMessage", "Kind", "OutcomeReport", "Payload", "Signal", "reporter_type"]
