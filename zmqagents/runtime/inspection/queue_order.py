"""Reads queues in the orders that listings need: forwards, backwards, and by the time that messages finished.

Finished messages are queued by expiry, and an index by time would cost every job a write. A short queue is therefore
read whole and sorted. In a long one, messages with the same retention are in the right order, so it is read once per
retention, as a *lane*, and the lanes are merged. A survey finds the retentions. If it misses a rare one, its messages
join the lane of a neighbouring retention, and so are out of order. Each message is in exactly one lane.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from typing import NamedTuple, TypeAlias

from zmqagents.runtime.durable.core.message import DAY_MS, DurableMessage
from zmqagents.runtime.durable.store.storage import PAGE, START, Position, message_of
from zmqagents.runtime.inspection.reports import Lanes
from zmqagents.runtime.schema import MESSAGE
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import MAX_NUMBER, RecordStore, StoredRecord

LATEST: Position = (MAX_NUMBER, "")
SHORT_QUEUE = 1_000  # records, which is half of a listing's budget
CLOCK_ERROR_MS = 60_000  # far more than two processes' estimates of the store's clock differ
MAX_LANES = 6  # of one queue; each may read the others' records too

_Records: TypeAlias = AsyncGenerator[StoredRecord]


class Finished(NamedTuple):
    """One record that was read."""

    time_ms: int
    key: str
    message: DurableMessage | None
    """The record's message, or None if it has none or belongs to another lane."""
    lanes: Lanes = ()
    """The lanes with which to continue. A new survey could move a message to a position that the reader has passed."""


_Lane: TypeAlias = AsyncGenerator[Finished]


# -- by the time of finishing --------------------------------------------------------------------------------------


async def latest_first(store: GroupCommit, queues: list[str], after: Position, lanes: Lanes) -> _Lane:
    """Yield finished messages, latest first, continuing after a ``Finished`` with this position and these lanes."""
    readers: list[_Lane] = []
    for queue in queues:
        retentions_ms = sorted({retention_ms for name, retention_ms in lanes if name == queue})
        if not retentions_ms:
            front = await store.queued_records(queue, START, SHORT_QUEUE)
            if len(front) < SHORT_QUEUE:
                readers.append(_sorted(front, after))
                continue
            retentions_ms = await _survey(store, queue, front)
            lanes += tuple((queue, retention_ms) for retention_ms in retentions_ms)
        readers += (_lane(store, queue, retentions_ms, own_ms, after) for own_ms in retentions_ms)

    async with AsyncExitStack() as stack:
        heads: dict[_Lane, Finished] = {}
        for reader in readers:
            await stack.enter_async_context(aclosing(reader))
            if (head := await anext(reader, None)) is not None:
                heads[reader] = head
        while heads:
            reader = min(heads, key=lambda lane: _rank(heads[lane]))
            yield heads.pop(reader)._replace(lanes=lanes)
            if (head := await anext(reader, None)) is not None:
                heads[reader] = head


def _rank(finished: Finished) -> tuple[int, str]:
    return -finished.time_ms, finished.key


def _message_in(record: StoredRecord) -> DurableMessage | None:
    return message_of(record) if record.key.startswith(MESSAGE.prefix) else None  # mailboxes and pins are owned, too


def _retention_ms_of(message: DurableMessage) -> int:
    """Return how long a finished message actually stays.

    A dead letter, and a child whose parent still needs it, stay longer than their ``retention_ms``.
    """
    return max(message.due_ms - message.changed_ms, 0) if message.changed_ms else message.retention_ms


async def _sorted(records: list[StoredRecord], after: Position) -> _Lane:
    messages = filter(None, map(_message_in, records))
    finished = [Finished(message.due_ms - _retention_ms_of(message), message.key, message) for message in messages]
    for record in sorted(finished, key=_rank):
        if _rank(record) > (-after[0], after[1]):
            yield record


async def _survey(store: GroupCommit, queue: str, front: list[StoredRecord]) -> list[int]:
    """Return the commonest retentions in a queue and the longest, in rising order."""
    counts: Counter[int] = Counter()
    page = front
    for _ in range(MAX_LANES):
        in_page = Counter(map(_retention_ms_of, filter(None, map(_message_in, page))))
        counts += in_page
        # No message expires later than its retention from now, so this skips all that have the commonest one.
        commonest_ms = max(in_page, key=in_page.__getitem__, default=0)
        position = max((store.now_ms() + commonest_ms + 1, ""), (page[-1].due_ms, page[-1].key))
        if not (page := await store.queued_records(queue, position, PAGE)):
            break
    commonest = [retention_ms for retention_ms, _ in counts.most_common(MAX_LANES - 1)]
    return sorted({*commonest, max(counts, default=DAY_MS)})


async def _lane(store: GroupCommit, queue: str, retentions_ms: list[int], own_ms: int, after: Position) -> _Lane:
    """Yield the messages whose retention is ``own_ms``, or has no lane and is closest below it."""
    time_ms, key = after
    is_last = own_ms == retentions_ms[-1]  # it also has all longer retentions, so it has no latest expiry
    if not is_last and time_ms > store.now_ms() + CLOCK_ERROR_MS:
        time_ms, key = store.now_ms() + CLOCK_ERROR_MS, ""
    async with aclosing(backwards(store, queue, (min(time_ms + own_ms, MAX_NUMBER), key))) as records:
        async for record in records:
            message = _message_in(record)
            if message is not None:
                index = min(bisect_left(retentions_ms, _retention_ms_of(message)), len(retentions_ms) - 1)
                message = message if retentions_ms[index] == own_ms else None
            yield Finished(record.due_ms - own_ms, record.key, message)


# -- by due time ---------------------------------------------------------------------------------------------------


async def forwards(store: RecordStore, queue: str, after: Position, last_ms: int) -> _Records:
    """Yield a queue's records by rising due time, from after this position up to ``last_ms``."""
    while page := await store.queued_records(queue, after, PAGE):
        for record in page:
            if record.due_ms > last_ms:
                return
            yield record
        after = page[-1].due_ms, page[-1].key


async def backwards(store: RecordStore, queue: str, after: Position) -> _Records:
    """Yield a queue's records after this position, by falling due time and, within a millisecond, by rising key.

    A store reads only forwards. So this reads windows of time that end where the last one began, and fits their
    length to the density of the records.
    """
    end_ms = after[0]
    if end_ms < 0:
        return
    async for record in forwards(store, queue, after, end_ms):
        yield record
    span_ms = end_ms  # most queues fit into one page
    while end_ms > 0:
        start_ms = max(end_ms - span_ms, 0)
        page = await store.queued_records(queue, (start_ms, ""), PAGE)
        window = [record for record in page if record.due_ms < end_ms]
        if len(window) < PAGE:
            for record in sorted(window, key=lambda queued: (-queued.due_ms, queued.key)):
                yield record
            end_ms = start_ms
            span_ms *= 2 if len(window) < PAGE // 2 else 1
            if not window:  # skip a gap in one go
                end_ms = await _latest_due_ms(store, queue, end_ms) + 1
        elif span_ms > 1:  # the window has more than a page
            end_ms = await _latest_due_ms(store, queue, end_ms) + 1
            span_ms = max(min(span_ms, window[-1].due_ms - window[0].due_ms) // 2, 1)
        else:  # a single millisecond has more than a page
            async for record in forwards(store, queue, (start_ms, ""), start_ms):
                yield record
            end_ms = start_ms


async def _latest_due_ms(store: RecordStore, queue: str, end_ms: int) -> int:
    """Return the latest due time before ``end_ms``, by bisection, or -1 if there is none."""
    found_ms = -1
    probe_ms = 0
    stride_ms = DAY_MS  # ``end_ms`` may be thousands of years beyond the last record
    while probe_ms < end_ms:
        records = await store.queued_records(queue, (probe_ms, ""), 1)
        if records and records[0].due_ms < end_ms:
            found_ms = records[0].due_ms
        else:
            end_ms = probe_ms
        probe_ms = found_ms + min(max((end_ms - found_ms) // 2, 1), stride_ms)
        stride_ms *= 4
    return found_ms
