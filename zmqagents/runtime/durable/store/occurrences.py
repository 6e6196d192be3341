"""Preserves a reminder's outstanding delivery, called an *occurrence*, when the reminder's record is overwritten.

When a reminder is set again, an occurrence that is due, running or awaiting a retry is *detached*: the same transaction
stores it under a separate key as a one-time reminder. The occurrence keeps its message id and attempt counters. A
running attempt writes its outcome to the detached record.

Nothing is detached if an agent sets its own one-time reminder again before delivery has begun, for example to postpone
a timeout. The old occurrence is then dropped, even if it is already waiting for the agent's lock.

An occurrence that fails its last attempt is detached as a dead letter, in the transaction that schedules the next
occurrence.

*Rejected:* keeping the new reminder inside the old record until the occurrence ends. Retries would delay the new
reminder.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.message import DETACHED, DurableMessage
from zmqagents.runtime.durable.store.storage import MessageStore, Swap, record_of, replacement, versioned
from zmqagents.state.records import ABSENT, Transaction, Write

MAX_DEAD_OCCURRENCES = 10  # of one reminder, which may fail every few minutes for weeks; the oldest are deleted


def has_open_occurrence(reminder: DurableMessage, now_ms: int) -> bool:
    """Return whether a delivery of the reminder is outstanding: due, running, or waiting for a retry."""
    return reminder.is_pending and (reminder.position_ms <= now_ms or reminder.error is not None)


def is_movable(reminder: DurableMessage) -> bool:
    """Return whether this is a one-time reminder that has never started, so moving it interrupts nothing."""
    return not (reminder.repeats or reminder.starts or reminder.failures)


def detached(reminder: DurableMessage) -> DurableMessage:
    """Return a one-time copy of the reminder's current occurrence, with a key of its own."""
    return replace(reminder, id=f"{reminder.id}{DETACHED}{reminder.created_us}", every_ms=0, cron=None)


async def replace_reminder(
    storage: MessageStore,
    old: DurableMessage | None,
    new: DurableMessage,
    occurrence: DurableMessage | None,
    guards: Sequence[Write] = (),
) -> list[DurableMessage]:
    """Replace the reminder ``old``, if any, with ``new``, and store its detached ``occurrence``.

    Returns the stored reminders, or nothing if ``old`` is outdated or one of the conditional ``guards`` fails.
    """
    if storage.uses_rows:
        return await _replace_row(storage, old, new, occurrence)
    new = versioned(new)
    written = [new]
    others = [*guards, *storage.links_for(new)]
    if occurrence is not None:
        occurrence = versioned(occurrence)
        written.insert(0, occurrence)
        others += Write(occurrence.key, None, record_of(occurrence)), *storage.links_for(occurrence)
    write = Write(new.key, ABSENT if old is None else old.version, record_of(new))
    [applied] = await storage.store.transact([Transaction([write, *others])])
    # An unreadable record looks absent but fails the ABSENT condition on every try, so overwrite it.
    if not applied and old is None and await storage.get(new.key) is None:
        [applied] = await storage.store.transact([Transaction([write._replace(expected=None), *others])])
    return written if applied else []


async def _replace_row(
    rows: MessageStore, old: DurableMessage | None, new: DurableMessage, occurrence: DurableMessage | None
) -> list[DurableMessage]:
    """Replace a reminder in rows, which have no transactions."""
    if old is None:
        return [await rows.put(new)]
    # A crash between the next two writes leaves two copies of the occurrence, which the agent deduplicates.
    written = [] if occurrence is None else [await rows.put(occurrence)]
    applied, latest = await rows.swap(old, new)
    if applied and latest is not None:
        return [*written, latest]
    # Another writer changed the reminder first, so undo the detachment.
    if written:
        await rows.swap(written[0], None)
    return []


def dead_letter_of(given_up: DurableMessage) -> DurableMessage:
    """Build a dead letter for a repeating reminder's failed occurrence, with a key of its own."""
    own_id = f"{given_up.id}{DETACHED}{given_up.planned_ms}"
    # With the reminder's ``created_us``, its retry would be mistaken for an attempt that began before a detachment.
    return replace(given_up, id=own_id, created_us=given_up.changed_ms * 1_000, every_ms=0, cron=None)


async def give_up(storage: MessageStore, old: DurableMessage, following: DurableMessage, dead: DurableMessage) -> Swap:
    """Store a failed occurrence as ``dead``, and advance its reminder from ``old`` to ``following``, atomically."""
    write, latest = replacement(old, following)
    [applied] = await storage.submit([write, Write(dead.key, None, record_of(versioned(dead)))])
    if not applied:
        return Swap(applied, await storage.get(old.key))
    with suppress(StoreError):  # the next dead letter catches up
        await _delete_oldest_dead(storage, old)
    return Swap(applied, latest)


async def _delete_oldest_dead(storage: MessageStore, reminder: DurableMessage) -> None:
    occurrences = [message async for page in storage.with_prefix(reminder.key + DETACHED) for message in page]
    dead = [message for message in occurrences if message.dead and message.reminder_name == reminder.id]
    dead.sort(key=lambda message: message.changed_ms)
    for oldest in dead[:-MAX_DEAD_OCCURRENCES]:
        await storage.swap(oldest, None)  # refused if an operator has just retried it


async def end_detached(
    storage: MessageStore, running: DurableMessage, after: DurableMessage | None
) -> DurableMessage | None:
    """Store an attempt's outcome in its detached record, and return that record if it was updated.

    ``after`` is the old reminder with the outcome applied, or None if the outcome would delete it.
    """
    occurrence = await storage.get(detached(running).key)
    if occurrence is None or (occurrence.starts, occurrence.state) != (running.starts, running.state):
        return None
    has_ended = after is None or after.planned_ms != running.planned_ms  # the next period is not to come
    applied, latest = await storage.swap(occurrence, None if after is None or has_ended else detached(after))
    return latest if applied else None
