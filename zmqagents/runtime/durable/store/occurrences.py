"""Preserves a reminder's current occurrence when the reminder is set again or the occurrence is dead-lettered.

An occurrence that is due, running or being retried is *detached*: in the transaction that stores the new reminder, it
moves to a key of its own, as a reminder that is delivered once. It retains its message id and its counters, and every
release can run it. An attempt that is under way finds its record replaced, and writes its outcome to the detached one.

The exception is a one-time reminder that its own agent sets again before it has begun: the agent has changed its mind,
as when it postpones a timeout. An attempt that is waiting for the agent's lock then fails to record its start.

An occurrence that has failed its last attempt is detached as a dead letter, in the transaction that schedules the next.

*Rejected:* storing the new reminder inside the old record until that has ended. Retries would delay it, and a host of
an earlier release would drop it.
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
    """Return whether the reminder has an unfinished occurrence that is due, or that failed and awaits a retry."""
    return reminder.is_pending and (reminder.place_ms <= now_ms or reminder.error is not None)


def is_movable(reminder: DurableMessage) -> bool:
    """Return whether the reminder can simply be moved to another time: it is one-time, and has never been attempted."""
    return not (reminder.repeats or reminder.starts or reminder.failures)


def detached(reminder: DurableMessage) -> DurableMessage:
    """Return a copy of the reminder's current occurrence as a one-time reminder with its own key."""
    return replace(reminder, id=f"{reminder.id}{DETACHED}{reminder.created_us}", every_ms=0, cron=None)


async def replace_reminder(
    storage: MessageStore,
    old: DurableMessage | None,
    new: DurableMessage,
    occurrence: DurableMessage | None,
    guards: Sequence[Write] = (),
) -> list[DurableMessage]:
    """Replace the reminder ``old`` with ``new``, and return the messages that were stored.

    ``occurrence`` is an outstanding delivery of ``old``, to be stored as a separate reminder. ``guards`` are
    conditional writes for the same transaction. The result is empty if one of them fails, or ``old`` has changed.
    """
    if storage.is_legacy:
        return await _replace_row(storage, old, new, occurrence)
    new = versioned(new)
    written = [new]
    others = list(guards)
    if occurrence is not None:
        occurrence = versioned(occurrence)
        written.insert(0, occurrence)
        others.append(Write(occurrence.key, None, record_of(occurrence)))
    write = Write(new.key, ABSENT if old is None else old.version, record_of(new))
    [applied] = await storage.store.transact([Transaction([write, *others])])
    # An unreadable record looks absent but fails the ABSENT condition on every try, so overwrite it.
    if not applied and old is None and await storage.get(new.key) is None:
        [applied] = await storage.store.transact([Transaction([write._replace(expected=None), *others])])
    return written if applied else []


async def _replace_row(
    rows: MessageStore, old: DurableMessage | None, new: DurableMessage, occurrence: DurableMessage | None
) -> list[DurableMessage]:
    """Replace a reminder in legacy storage, which has no transactions. The result is as for ``replace_reminder``.

    A crash between the two writes leaves a second copy of the occurrence, which the agent deduplicates.
    """
    if old is None:
        return [await rows.put(new)]
    written = [] if occurrence is None else [await rows.put(occurrence)]
    applied, latest = await rows.swap(old, new)
    if applied and latest is not None:
        return [*written, latest]
    # Another writer changed the reminder first, so undo the detachment.
    if written:
        await rows.swap(written[0], None)
    return []


def dead_letter_of(given_up: DurableMessage) -> DurableMessage:
    """Return the dead letter for a failed occurrence of a repeating reminder, under a key unique to the occurrence."""
    own_id = f"{given_up.id}{DETACHED}{given_up.planned_ms}"
    # With the reminder's ``created_us``, its retry would be mistaken for an attempt that began before a detachment.
    return replace(given_up, id=own_id, created_us=given_up.changed_ms * 1_000, every_ms=0, cron=None)


async def give_up(storage: MessageStore, old: DurableMessage, following: DurableMessage, dead: DurableMessage) -> Swap:
    """Give up a repeating reminder's failed delivery: store it as the dead letter ``dead``, and schedule the next.

    ``following`` replaces ``old`` by compare-and-set, and the result says whether that was applied.
    """
    write, latest = replacement(old, following)
    [applied] = await storage.submit([write, Write(dead.key, None, record_of(versioned(dead)))])
    if not applied:
        return Swap(applied, await storage.get(old.key))
    with suppress(StoreError):  # the next dead letter catches up
        await _delete_oldest_dead(storage, old)
    return Swap(applied, latest)


async def _delete_oldest_dead(storage: MessageStore, reminder: DurableMessage) -> None:
    occurrences = [one async for page in storage.with_prefix(reminder.key + DETACHED) for one in page]
    dead = [one for one in occurrences if one.dead and one.reminder_name == reminder.id]
    dead.sort(key=lambda one: one.changed_ms)
    for oldest in dead[:-MAX_DEAD_OCCURRENCES]:
        await storage.swap(oldest, None)  # refused if an operator has just retried it


async def end_detached(
    storage: MessageStore, running: DurableMessage, after: DurableMessage | None
) -> DurableMessage | None:
    """Store the outcome of an attempt whose reminder was replaced while the attempt ran.

    The replacement moved the delivery to a separate record, which is updated or deleted here. ``running`` and ``after``
    are the reminder during and after the attempt. Returns the updated record, or None if it was deleted, doesn't exist,
    or has changed meanwhile.
    """
    occurrence = await storage.get(detached(running).key)
    if occurrence is None or (occurrence.starts, occurrence.state) != (running.starts, running.state):
        return None
    has_ended = after is None or after.planned_ms != running.planned_ms  # the next period is not to come
    applied, latest = await storage.swap(occurrence, None if after is None or has_ended else detached(after))
    return latest if applied else None
