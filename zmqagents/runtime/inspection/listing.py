"""Lists the runs, dead letters, schedules and open requests of a whole store, a page at a time.

A store has no index by state or by agent type, since every job would pay for that. So a listing reads the queues that
can hold a match, most promising part first, and stops when its page is full or its budget is spent. Either way it
returns a cursor: only a listing without one has seen everything. Every function raises StoreError if the store fails.

Unfinished runs come first, by agent type, and then finished ones, latest first. Among more than 1,000 finished runs,
those with a rare ``retention_s`` can be out of order. The runs of a few agents are ordered by submission. So are
those of a user's own agents, which come before the user's runs at shared agents.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from functools import partial
from typing import NamedTuple, TypeAlias

import msgspec
from msgspec.structs import replace

from zmqagents.runtime.context import user_prefix
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.store import reminder_rows
from zmqagents.runtime.durable.store.approvals import is_open, read_listed
from zmqagents.runtime.durable.store.state_pages import values_by_prefix
from zmqagents.runtime.durable.store.storage import PAGE, START, MessageStore, by_prefix, message_of
from zmqagents.runtime.inspection import stored
from zmqagents.runtime.inspection.queue_order import LATEST, forwards, latest_first
from zmqagents.runtime.inspection.readers import turns
from zmqagents.runtime.inspection.reports import (
    Cursor,
    Inspection,
    InspectRequest,
    Listing,
    ListRequest,
    MessageSummary,
    RequestSummary,
    StoreSummary,
)
from zmqagents.runtime.inspection.runs import add_contents, is_owner
from zmqagents.runtime.inspection.timeline import iso_time
from zmqagents.runtime.schema import (
    APPROVALS,
    DEAD,
    FINISHED,
    MARKER,
    MESSAGE,
    OWNED,
    REMINDER_ROWS,
    TURN_INBOXES,
    RecordKind,
    blocked_queue_of,
    queue_of,
    reminder_row_of,
)
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import MAX_NUMBER, RecordStore, StoredRecord

BUDGET = 2_000  # of one listing, in headers; the costs below are in the same unit
QUERY_COST = 10  # of a query that serves one queue or one item
BYTES_PER_COST = 2_048  # of states and requests, which limits a page to about 4 MiB
RUN_BYTES_PER_COST = 32_768  # of jobs' bodies, which may hold photos; this limits a page to about 64 MiB
MAX_BATCH_BYTES = 4 << 20  # of the messages that are read at once
LARGE_PAGE = 32  # records or rows that are read with their contents

_FINISHED_STATES = ("succeeded", "failed", "cancelled")
_ENDED = "ended"  # a part: the finished messages
_OWN = "own"  # a part: the agents of one user


class _Scanned(NamedTuple):
    """One step of a scan."""

    cursor: Cursor | None
    """The cursor after this step, or None if a page can't end here, as between one conversation's requests."""
    item: DurableMessage | RequestSummary | None
    cost: int = 1
    summary: MessageSummary | None = None
    """The summary of a message whose contents were read."""


_Scan: TypeAlias = AsyncGenerator[_Scanned]


async def read(store: GroupCommit, request: InspectRequest) -> Inspection:
    """Read the listing, summary, agent or job that a request asks for."""
    if request.listing is None and not request.summary:
        return await stored.read(store, request)
    await store.open()  # reads its clock
    if request.listing is not None:
        page = await list_page(store, request.listing, with_previews=request.payload_chars > 0)
        return Inspection(store=store.name, listing=page)
    return Inspection(store=store.name, summary=await summarize(store))


async def list_page(store: GroupCommit, request: ListRequest, *, with_previews: bool = False) -> Listing:
    """Return the next page of a listing.

    Without previews the filter ignores payloads too, since it would reveal them.
    """
    scan = _scan_for_user(store, request) if request.user else _scan(store, request)
    if request.subject in ("runs", "dead"):
        scan = _with_contents(store, request, scan, with_previews=with_previews)
    return replace(await _collect(scan, partial(_matches, request), request.limit), user=request.user)


async def _with_contents(store: GroupCommit, request: ListRequest, scan: _Scan, *, with_previews: bool) -> _Scan:
    """Add a summary to each message that may match. They are read in batches, which the store serves in one query."""
    candidates = replace(request, text="") if with_previews else request

    async def described(step: _Scanned) -> _Scanned:
        if not isinstance(step.item, DurableMessage) or not _matches(candidates, step):
            return step
        summary = stored.summary_of(step.item)
        read_bytes = await add_contents(store, step.item, summary, with_preview=with_previews)
        return step._replace(summary=summary, cost=step.cost + read_bytes // RUN_BYTES_PER_COST)

    async with aclosing(scan):
        while batch := await _next_batch(scan):
            for step in await asyncio.gather(*map(described, batch)):
                yield step


async def _next_batch(scan: _Scan) -> list[_Scanned]:
    batch = []
    size_bytes = 0
    async for step in scan:
        batch.append(step)
        size_bytes += step.item.size_bytes if isinstance(step.item, DurableMessage) else 0
        if len(batch) == LARGE_PAGE or size_bytes >= MAX_BATCH_BYTES:
            break
    return batch


async def summarize(store: GroupCommit) -> StoreSummary:
    """Summarize what may need an operator's attention."""

    async def count(scan: _Scan, matches: Callable[[_Scanned], bool]) -> Listing:
        listing = await _collect(scan, matches, BUDGET)
        return Listing(messages=listing.messages[:1], count=listing.count, scanned=listing.scanned, next=listing.next)

    blocked = await _collect(_blocked(store), lambda _: True, BUDGET)

    def count_blocked(*, has_difference: bool) -> Listing:
        found = [message for message in blocked.messages if (message.difference is not None) == has_difference]
        return Listing(messages=found[:1], count=len(found), scanned=blocked.scanned, next=blocked.next)

    failed = ListRequest("runs", state="failed")
    dead = ListRequest("dead")
    approvals = ListRequest("approvals")
    return StoreSummary(
        failed=await count(_finished(store, [FINISHED.name, OWNED.name], None), partial(_matches, failed)),
        dead=await count(_scan(store, dead), partial(_matches, dead)),
        approvals=await count(_scan(store, approvals), partial(_matches, approvals)),
        due_since=await _due_since(store),
        retrying=await count(_scan(store, ListRequest("schedules")), _is_retrying_reminder),
        blocked=count_blocked(has_difference=False),
        stopped=count_blocked(has_difference=True),
    )


def _is_retrying_reminder(step: _Scanned) -> bool:
    item = step.item
    if not isinstance(item, DurableMessage) or item.kind is not Kind.REMINDER:
        return False
    return item.is_pending and bool(item.error) and not item.is_blocked


async def _collect(scan: _Scan, matches: Callable[[_Scanned], bool], limit: int) -> Listing:
    listing = Listing()
    spent = 0
    cursor = None
    async with aclosing(scan):
        async for step in scan:
            is_match = step.item is not None and matches(step)
            is_full = is_match and listing.count >= limit
            if cursor is not None and (is_full or spent >= BUDGET):
                listing.next = cursor
                break
            cursor = step.cursor
            spent += step.cost
            listing.scanned += step.item is not None
            listing.count += is_match
            if is_match and isinstance(step.item, DurableMessage):
                listing.messages.append(step.summary or stored.summary_of(step.item))
            elif is_match and isinstance(step.item, RequestSummary):
                listing.requests.append(step.item)
    return listing


def _matches(request: ListRequest, step: _Scanned) -> bool:
    item = step.item
    if isinstance(item, RequestSummary):
        texts = [item.id, item.agent, item.tool, item.approvers, item.user]
    elif item is not None and _is_listed(request, item):
        preview = step.summary and step.summary.preview
        texts = [item.id, item.agent, item.type_name, item.error, preview if isinstance(preview, str) else None]
    else:
        return False
    # The user of a shared agent's job is known only once its summary has been read.
    if (
        request.user
        and step.summary
        and is_owner(request.user, item.agent) is None
        and step.summary.user != request.user
    ):
        return False
    wanted = request.text.casefold()
    return request.selects(item) and any(wanted in text.casefold() for text in texts if text)


def _is_listed(request: ListRequest, message: DurableMessage) -> bool:
    if request.subject == "dead":
        return message.dead
    if request.subject == "schedules":
        return message.kind is Kind.REMINDER and message.is_pending
    is_in_state = message.has_outcome if request.state == "finished" else request.state in ("", message.status)
    return message.kind is Kind.JOB and is_in_state


async def _scan(store: GroupCommit, request: ListRequest) -> _Scan:
    """Scan the parts of the store that can hold a match, one after the other, from the request's cursor on."""
    after = request.after
    parts = [part for part in _parts_for(request) if store.has_records or part in ("rows", "states")]
    is_among_agents = not after or after.part == "agents"
    if request.agent and request.subject != "approvals" and store.has_records and is_among_agents:
        # A search for one user must not have to read through the jobs of all others.
        messages = await _all_if_few(store, [_key_prefix(MESSAGE, request)])
        if messages is not None:
            for step in _newest_first(messages, after):
                yield step
            parts = ["rows"] if "rows" in parts else []
        after = None
    if after is not None and after.part not in parts:  # it is from another listing, or another release
        after = None
    if after is not None and after.split_ms:
        split_ms = after.split_ms
    else:
        split_ms = store.now_ms()
    first_part = 0 if after is None else parts.index(after.part)
    for part in parts[first_part:]:
        async with aclosing(_scan_part(store, request, part, after, split_ms)) as scan:
            async for step in scan:
                yield step
        after = None


def _parts_for(request: ListRequest) -> list[str]:
    if request.subject == "approvals":
        return [*(kind.prefix for kind in APPROVALS), "states"]
    if request.subject == "schedules":
        return ["later", "due", "rows"]
    if request.subject == "dead":
        return [_ENDED]
    if request.state in ("finished", "cancelled"):  # a cancelled job is pending while it cleans up
        return [_ENDED, "due", "later"]
    if request.state in _FINISHED_STATES:
        return [_ENDED]
    if request.state == "running":
        return ["due"]
    if request.state == "waiting":  # such a job is due at its deadline
        return ["later", "due"]
    return ["due", "later"] if request.state == "queued" else ["due", "later", _ENDED]


def _scan_part(store: GroupCommit, request: ListRequest, part: str, after: Cursor | None, split_ms: int) -> _Scan:
    after_key = "" if after is None else after.key
    if part == _ENDED:
        queues = [DEAD.name] if request.subject == "dead" else [FINISHED.name, OWNED.name, DEAD.name]
        return _finished(store, queues, after)
    if part in ("due", "later"):
        return _pending(store, request, after or Cursor(part, split_ms=split_ms))
    if part == "rows":
        return _reminder_rows(store, request, after_key)
    if part == "states":
        return _owners_requests(store, request, after_key)
    return _approvers_requests(store, part, request, after_key)


def _key_prefix(kind: RecordKind, request: ListRequest) -> str:
    return kind.of(request.agent) if request.is_exact else kind.of_agents(request.agent)


# -- the messages of a few agents ----------------------------------------------------------------------------------


async def _scan_for_user(store: GroupCommit, request: ListRequest) -> _Scan:
    """Scan the messages of a user's own agents, and then those of shared agents, where the user may have more."""
    if not store.has_records:
        return
    prefix = user_prefix(request.user)
    after = request.after
    agent_types = stored.agent_types(store, request.agent)
    own = await _all_if_few(store, [MESSAGE.of_agents(f"{name}/{prefix}") async for name in agent_types])
    if own is not None and (after is None or after.part == _OWN):
        for step in _newest_first(own, after, _OWN):
            yield step
        request = replace(request, after=None)
    async with aclosing(_scan(store, request)) as scan:
        async for step in scan:
            is_own = None if step.item is None else is_owner(request.user, step.item.agent)
            is_candidate = is_own is None or (is_own and own is None)
            yield step if is_candidate else step._replace(item=None)


async def _all_if_few(store: RecordStore, key_prefixes: list[str]) -> list[DurableMessage] | None:
    messages: list[DurableMessage] = []
    for prefix in key_prefixes:
        async with aclosing(MessageStore(store).with_prefix(prefix)) as pages:  # type: ignore[type-var]  # an async generator
            async for page in pages:
                messages += page
                if len(messages) > BUDGET:
                    return None
    return messages


def _newest_first(messages: list[DurableMessage], after: Cursor | None, part: str = "agents") -> list[_Scanned]:
    remaining = [
        message for message in messages if after is None or (message.created_us, message.key) < (after.time, after.key)
    ]
    remaining.sort(key=lambda message: (message.created_us, message.key), reverse=True)
    return [_Scanned(Cursor(part, time=message.created_us, key=message.key), message, cost=0) for message in remaining]


# -- pending messages ----------------------------------------------------------------------------------------------


async def _pending(store: RecordStore, request: ListRequest, after: Cursor) -> _Scan:
    """Scan each type's queues for the messages due by ``after.split_ms``, or for the later ones."""
    first, last_ms = (START, after.split_ms) if after.part == "due" else ((after.split_ms + 1, ""), MAX_NUMBER)
    # A backlog holds only jobs that have never started.
    with_backlogs = request.subject == "runs" and request.state in ("", "queued")
    async for agent_type in stored.agent_types(store, request.agent, start=after.agent_type):
        resumed = after.queue if agent_type == after.agent_type else ""
        async for queue in _queues_of(store, agent_type, resumed, with_backlogs=with_backlogs):
            position = (after.time, after.key) if queue == resumed else first
            yield _Scanned(Cursor(after.part, agent_type, queue, *position, after.split_ms), None, QUERY_COST)
            async for record in forwards(store, queue, position, last_ms):
                cursor = Cursor(after.part, agent_type, queue, record.due_ms, record.key, after.split_ms)
                yield _Scanned(cursor, message_of(record))


async def _queues_of(store: RecordStore, agent_type: str, first: str, *, with_backlogs: bool) -> AsyncGenerator[str]:
    """Yield a type's queues in a stable order, from ``first`` on."""
    queues = [queue_of(agent_type), blocked_queue_of(agent_type)]
    after = ""
    if first in queues:
        queues = queues[queues.index(first) :]
    elif first:
        queues = [first]
        after = first
    for queue in queues:
        yield queue
    while with_backlogs and (markers := await store.list_records(f"{MARKER.prefix}{agent_type}/", after, PAGE)):
        for marker in markers:
            yield marker.key
        after = markers[-1].key


async def _blocked(store: GroupCommit) -> _Scan:
    """Scan the blocked messages. The cursors only mark where a count may stop."""
    if not store.has_records:
        return
    async for agent_type in stored.agent_types(store, ""):
        cursor = Cursor("later", agent_type)
        yield _Scanned(cursor, None, QUERY_COST)
        async for record in forwards(store, blocked_queue_of(agent_type), START, MAX_NUMBER):
            yield _Scanned(cursor, message_of(record))


async def _due_since(store: GroupCommit) -> dict[str, str]:
    if not store.has_records:
        return {}
    agent_types: list[str] = []
    async for agent_type in stored.agent_types(store, ""):
        agent_types.append(agent_type)
        if len(agent_types) * QUERY_COST >= BUDGET:
            break
    if not agent_types:
        return {}
    oldest = await MessageStore(store).oldest([*map(queue_of, agent_types)], store.now_ms())
    return {name: iso_time(due_ms) for name, due_ms in zip(agent_types, oldest, strict=True) if due_ms}


# -- finished messages ---------------------------------------------------------------------------------------------


async def _finished(store: GroupCommit, queues: list[str], after: Cursor | None) -> _Scan:
    if not store.has_records:
        return
    position, lanes = (LATEST, ()) if after is None else ((after.time, after.key), after.lanes)
    async with aclosing(latest_first(store, queues, position, lanes)) as finished:
        async for record in finished:
            yield _Scanned(Cursor(_ENDED, time=record.time_ms, key=record.key, lanes=record.lanes), record.message)


# -- reminders as rows, and requests -------------------------------------------------------------------------------


async def _reminder_rows(store: GroupCommit, request: ListRequest, after: str) -> _Scan:
    prefix = reminder_row_of(request.agent, "") if request.is_exact else REMINDER_ROWS + request.agent
    async for rows in by_prefix(store.rows, prefix, LARGE_PAGE, after=after):
        for row in rows:
            yield _Scanned(Cursor("rows", key=row.key), reminder_rows.reminder_in(row), _cost_of(row.value))


async def _approvers_requests(store: GroupCommit, part: str, listed: ListRequest, after: str) -> _Scan:
    """Scan the open requests for approvers, in the kind of record whose prefix is ``part``.

    Decided requests stay among those records for a week.
    """
    start = _key_prefix(next(kind for kind in APPROVALS if kind.prefix == part), listed)

    async def scanned(record: StoredRecord) -> _Scanned:
        cursor = Cursor(part, key=record.key)
        if not TURN_INBOXES.matches(record.queue):
            return _Scanned(cursor, None)
        [request] = await read_listed(store, [record.key])
        if request is None or not await is_open(MessageStore(store), request.approval):
            return _Scanned(cursor, None, QUERY_COST)
        cost = QUERY_COST + _cost_of(msgspec.json.encode(request.content))
        return _Scanned(cursor, stored.request_summary_of(request), cost)

    async for page in by_prefix(store.list_records, start, LARGE_PAGE, after=after):
        for step in await asyncio.gather(*map(scanned, page)):
            yield step


async def _owners_requests(store: GroupCommit, listed: ListRequest, after: str) -> _Scan:
    """Scan states for the requests that wait for a conversation's owner, which are stored nowhere else."""
    async for key, state in values_by_prefix(store, listed.agent, LARGE_PAGE, after=after):
        if listed.is_exact and key != listed.agent:  # its key sorts before all that begin with it
            return
        for request in turns.owners_requests(key, state):
            yield _Scanned(None, request, cost=0)
        yield _Scanned(Cursor("states", key=key), None, _cost_of(state))


def _cost_of(content: bytes | None) -> int:
    return 1 + len(content or b"") // BYTES_PER_COST
