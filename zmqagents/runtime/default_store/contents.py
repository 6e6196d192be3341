"""Tells a program's data from the records that every running process writes."""

from __future__ import annotations

from zmqagents.runtime.schema import (
    ANNOUNCEMENT,
    HEARTBEAT,
    MESSAGE,
    RATE,
    REMINDER_ROWS,
    SUBSCRIPTIONS,
    USAGE,
    USAGE_SCAN,
)
from zmqagents.state.reads import INTERNAL, ListRecords, ListRows, Read
from zmqagents.state.records import Transaction

_BOOKKEEPING = (INTERNAL, *(kind.prefix for kind in (HEARTBEAT, SUBSCRIPTIONS, ANNOUNCEMENT, RATE, USAGE, USAGE_SCAN)))


def stores_data(transaction: Transaction) -> bool:
    """Return whether the transaction writes a state, an outcome, or a record of a job, reminder or event."""
    writes, changes = transaction
    has_state = any(change.value or change.outcomes for change in changes)
    return has_state or any(write.record is not None and not write.key.startswith(_BOOKKEEPING) for write in writes)


def reads_of_work(start: str) -> list[Read]:
    """Return the reads that find any job, reminder or event for the agents whose ids begin like this."""
    return [ListRecords(MESSAGE.of_agents(start), "", 1), ListRows(REMINDER_ROWS + start, "", 1)]


def reads_of_data(start: str) -> list[Read]:
    """Return ``reads_of_work``, and the read that finds any state of these agents."""
    return [*reads_of_work(start), ListRows(start, "", 1, is_raw=True)]
