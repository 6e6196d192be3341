"""The lender's side of ``state="cluster"``: it performs the borrowers' requests, and applies each write once.

Each borrower has a *session* in the file: the number and the result of its latest write, stored in the transaction of
that write. So any process on the file can take a retry, also after the first has died. The lender compares numbers:

| the stored number is     | meaning                                  | the lender         |
|--------------------------|------------------------------------------|--------------------|
| lower than the confirmed | the file was restored, or is a copy      | reports its number |
| higher than the write's  | an abandoned write has arrived late      | does nothing       |
| the write's              | a retry of a write that was applied      | repeats its result |
| otherwise                | a new write                              | applies it         |

The writes that wait together share one transaction, and so one disk flush, whichever borrowers they come from.

*Rejected:* ``ServerEngine``, whose repair of failovers keeps a log of all recent writes. A file has no replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from zmqagents._logging import Log
from zmqagents._tasks import create_task, try_set_result
from zmqagents.errors import StoreError
from zmqagents.state import loan_messages as m
from zmqagents.state.clock import host_now_us
from zmqagents.state.engine import RejectedError, needs_space
from zmqagents.state.loans import LentFile, Tables
from zmqagents.state.reads import INTERNAL, GetRecords, ListQueue, QueueCursor
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.server import SESSION_RETENTION_S

logger = Log()

SESSIONS = f"{INTERNAL}session/"
_SESSIONS_QUEUE = "@sessions"
_DAY_MS = 86_400_000  # a session's expiry is rounded to this, so that a write seldom changes the queue's index
_PURGED_SESSIONS = 16  # by each new one


class _Waiting(NamedTuple):
    request: m.Request
    response: asyncio.Future[bytes]


class LentStore:
    """Serves the requests of any number of borrowers on one connection."""

    def __init__(self, file: LentFile) -> None:
        self._file = file
        self._waiting: list[_Waiting] = []
        self._worker: asyncio.Task[None] | None = None

    def submit(self, payload: bytes) -> asyncio.Future[bytes]:
        """Queue an encoded request. The future gets the encoded response, also that of a failure."""
        response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        try:
            self._waiting.append(_Waiting(m.decode_request(payload), response))
        except ValueError as error:
            response.set_result(m.encode(_failure(RejectedError(f"the request is malformed: {error}"))))
        if self._worker is None:
            self._worker = create_task(self._work())
        return response

    async def close(self) -> None:
        """Finish the queued requests, and close the file. Submit nothing afterwards."""
        if self._worker is not None:
            await asyncio.wait([self._worker])
        await self._file.close()

    async def _work(self) -> None:
        try:
            while self._waiting:
                batch = self._waiting
                self._waiting = []
                for waiting in batch:
                    if not waiting.request.number:
                        await self._serve([waiting])
                if writes := [waiting for waiting in batch if waiting.request.number]:
                    await self._serve(writes)
        finally:
            self._worker = None

    async def _serve(self, batch: list[_Waiting]) -> None:
        """Respond to one read, or to writes."""
        requests = [waiting.request for waiting in batch]
        try:
            responses = await self._perform(requests)
        except StoreError as error:
            if isinstance(error, RejectedError) and len(batch) > 1:  # only one borrower may be at fault
                for waiting in batch:
                    await self._serve([waiting])
                return
            responses = [_failure(error)] * len(batch)
        except Exception as error:  # the other borrowers depend on this worker
            logger.exception("store-lending-failed", "a request of a process that borrows the store has failed")
            responses = [_failure(StoreError(f"{type(error).__name__}: {error}"))] * len(batch)
        for waiting, response in zip(batch, responses, strict=True):
            try_set_result(waiting.response, m.encode(response))

    async def _perform(self, requests: list[m.Request]) -> list[m.Response]:
        if not requests[0].number:
            return [await self._file.read(partial(_read, requests[0]))]
        grows = any(_needs_space(request.action) for request in requests)
        return await self._file.write(lambda tables: [_write(one, tables) for one in requests], needs_space=grows)


def _failure(error: StoreError) -> m.Response:
    return m.Response.of_failure(error, host_now_us())


def _needs_space(action: m.Action) -> bool:
    if isinstance(action, m.Transact):
        return any(map(needs_space, action.transactions))
    return isinstance(action, m.Claim)


def _session_of(request: m.Request, tables: Tables) -> StoredRecord:
    key = f"{SESSIONS}{request.session:x}"
    [[stored]] = tables.read([GetRecords([key])])
    return stored or StoredRecord(key, 0, _SESSIONS_QUEUE, 0, b"")


def _read(request: m.Request, tables: Tables) -> m.Response:
    latest = _session_of(request, tables).version
    if latest < request.confirmed:
        return m.Response(m.Status.BEHIND, tables.now_us, latest)
    match request.action:
        case m.Reads() as action:
            return m.Response(m.Status.DONE, tables.now_us, tables.read(m.unpack_reads(action)))
        case m.ListOutcomes(prefix, after, limit):
            return m.Response(m.Status.DONE, tables.now_us, tables.list_outcomes(prefix, after, limit))
    raise RejectedError("a write needs a number")


def _write(request: m.Request, tables: Tables) -> m.Response:
    session = _session_of(request, tables)
    if session.version < request.confirmed:
        return m.Response(m.Status.BEHIND, tables.now_us, session.version)
    if session.version > request.number:
        return _failure(StoreError("the request was abandoned", committed=False))
    if not session.version:
        _purge_sessions(tables)
    # A retried claim takes place again, since its result is too large to store, and a newer version does no harm.
    is_repeated = session.version == request.number and not isinstance(request.action, m.Claim)
    result = session.header if is_repeated else _apply(request.action, tables)
    expiry_ms = (tables.now_us // 1_000 + SESSION_RETENTION_S * 1_000) // _DAY_MS * _DAY_MS
    header = result if isinstance(result, bytes) else b""
    # Also after a retry, so that this flushes what a killed process may have left in the operating system's cache.
    record = StoredRecord(session.key, request.number, _SESSIONS_QUEUE, expiry_ms, header)
    tables.transact([Transaction([Write(record.key, None, record)])])
    return m.Response(m.Status.DONE, tables.now_us, result)


def _apply(action: m.Action, tables: Tables) -> Any:
    """Return the rows of a claim, or else bytes."""
    match action:
        case m.Transact(transactions):
            return bytes(tables.transact(transactions))
        case m.Claim(keys):
            return tables.claim(keys)
        case m.Forget(keys):
            tables.forget(keys)
            return b""
        case m.PurgeOutcomes(limit):
            return b"%d" % tables.purge_outcomes(limit)
    raise RejectedError("a read has no number")


def _purge_sessions(tables: Tables) -> None:
    oldest: Sequence[StoredRecord]
    [oldest] = tables.read([ListQueue(QueueCursor(_SESSIONS_QUEUE), _PURGED_SESSIONS)])
    if expired := [Write(record.key, None, None) for record in oldest if record.due_ms < tables.now_us // 1_000]:
        tables.transact([Transaction(expired)])
