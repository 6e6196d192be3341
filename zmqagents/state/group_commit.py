"""Stands in front of every store, so that many callers share one transaction, and one flush of the disk.

While the store is busy with one call, others wait here. Then all that wait for the same method go to it as one call. So
a store that flushes the disk 500 times a second keeps the changes of thousands of callers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from zmqagents._logging import get_logger
from zmqagents._tasks import create_task
from zmqagents.errors import StoreError
from zmqagents.state.store import Change, Row, Store

logger = get_logger()

TIMEOUT_S = 10.0  # a store that takes longer for one call hangs, or waits for a lock that somebody keeps
_CLOSE_S = 1.0  # for a store that has failed
_SPARE_S = 0.5  # beyond the timeout, for answers that came while this process was frozen or busy
MAX_BATCH = 1_000  # items in one call to the store
MAX_BATCH_BYTES = 16 << 20  # more gains nothing, and delays those that come next; a single item may be larger


class Request(NamedTuple):
    """A call that waits."""

    method: Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]
    items: Sequence[Any]
    keys: Collection[str]
    """No other request of its batch may have them."""
    size_bytes: int
    answer: asyncio.Future[Sequence[Any]]


class GroupCommit(Store):
    """Makes one call at a time to its store. Its own methods may run concurrently, and be cancelled.

    They raise StoreError and nothing else; ``name`` is what its text calls the store. After a failure the store is
    closed, and the next call opens it again.
    """

    def __init__(self, store: Store, name: str, *, timeout_s: float = TIMEOUT_S) -> None:
        self._store = store
        self._name = name
        self._timeout_s = timeout_s
        self._is_open = False
        self._identity = ""
        self._waiting: deque[Request] = deque()
        self._worker: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle
        """Ends the call that is under way."""
        self._abandoned: set[asyncio.Task[None]] = set()

    async def open(self) -> str:
        """As in ``Store``. Every other method does it by itself."""

        async def nothing(items: Sequence[None]) -> Sequence[None]:
            return items

        await self._ask(nothing, [None])
        return self._identity

    async def claim(self, keys: Sequence[str]) -> list[Row]:
        """As in ``Store``."""
        _check(keys)
        return list(await self._ask(self._store.claim, keys, keys=keys))

    async def commit(self, changes: Sequence[Change]) -> list[bool]:
        """As in ``Store``."""
        sizes = (len(change.value or b"") + sum(map(len, change.outcomes.values())) for change in changes)
        keys = [change.key for change in changes]
        _check([*keys, *(message_id for change in changes for message_id in change.outcomes)])
        return list(await self._ask(self._store.commit, changes, keys=keys, size_bytes=sum(sizes)))

    async def outcomes(self, asked: Sequence[tuple[str, str]]) -> list[bytes | None]:
        """As in ``Store``."""
        _check(text for one in asked for text in one)
        return list(await self._ask(self._store.outcomes, asked))

    async def rows(self, prefix: str, after: str, limit: int) -> list[Row]:
        """As in ``Store``."""

        async def rows(_: Sequence[None]) -> Sequence[list[Row]]:
            return [await self._store.rows(prefix, after, limit)]

        return list((await self._ask(rows, [None]))[0])

    async def forget(self, keys: Sequence[str]) -> None:
        """As in ``Store``."""

        async def forget(items: Sequence[str]) -> Sequence[str]:
            await self._store.forget(items)
            return items

        await self._ask(forget, keys)

    async def close(self) -> None:
        """Finish what was begun, then let go of all resources."""
        while self._worker is not None and not self._worker.done():
            await asyncio.wait([self._worker], timeout=self._timeout_s)  # another one may have taken over
        await self._close_store(self._timeout_s)

    async def _ask(
        self,
        method: Callable[[Sequence[Any]], Awaitable[Sequence[Any]]],
        items: Sequence[Any],
        *,
        keys: Collection[str] = (),
        size_bytes: int = 0,
    ) -> Sequence[Any]:
        if not items:
            return []
        loop = asyncio.get_running_loop()
        request = Request(method, items, keys, size_bytes, loop.create_future())
        self._waiting.append(request)
        if self._worker is None or self._worker.done():
            self._worker = create_task(self._work())
        return await request.answer

    async def _work(self) -> None:
        """Serve all that waits, then end; also if another task has taken over, as this one hung."""
        task, loop = asyncio.current_task(), asyncio.get_running_loop()
        batch: list[Request] = []
        while self._waiting and self._worker is task:
            batch = self._next_batch()
            self._timer = loop.call_later(self._timeout_s, self._look_again, batch)
            try:
                await self._serve(batch)
            except asyncio.CancelledError:
                if self._worker is task:
                    self._fail([*batch, *self._waiting], "the event loop ends")
                raise
            except Exception as error:  # noqa: BLE001 - a store of one's own may raise anything
                if self._worker is task:
                    self._timer.cancel()
                    self._fail(batch, _reason(error))
                    await self._close_store(_CLOSE_S)
            finally:
                if self._worker is task:
                    self._timer.cancel()

    def _look_again(self, batch: list[Request]) -> None:
        """The time is over, but maybe only because the event loop stood still."""
        self._timer = asyncio.get_running_loop().call_later(_SPARE_S, self._give_up, batch)

    def _give_up(self, batch: list[Request]) -> None:
        """The store hangs, perhaps even when it is cancelled, so nobody waits for its end."""

        async def start_again() -> None:
            await self._close_store(_CLOSE_S)
            await self._work()

        self._fail(batch, f"no answer within {self._timeout_s:g} s")
        hanging, self._worker = self._worker, create_task(start_again())
        if hanging is not None:
            self._abandon(hanging)

    def _next_batch(self) -> list[Request]:
        """The first request, and those for the same method that have other keys, as far as there is room."""
        batch: list[Request] = []
        later: list[Request] = []
        keys: set[str] = set()
        count = size_bytes = 0
        while self._waiting and max(count, len(later)) < MAX_BATCH and size_bytes < MAX_BATCH_BYTES:
            request = self._waiting.popleft()
            if request.answer.done():
                continue
            if batch and (request.method != batch[0].method or not keys.isdisjoint(request.keys)):
                later.append(request)
                continue
            batch.append(request)
            keys.update(request.keys)
            count += len(request.items)
            size_bytes += request.size_bytes
        self._waiting.extendleft(reversed(later))
        return batch

    async def _serve(self, batch: list[Request]) -> None:
        if not batch:
            return
        if not self._is_open:
            await self._open_store()
        results = await batch[0].method([item for request in batch for item in request.items])
        begin = 0
        for request in batch:
            end = begin + len(request.items)
            if not request.answer.done():
                request.answer.set_result(results[begin:end])
            begin = end

    def _fail(self, requests: list[Request], reason: str) -> None:
        """Also commits that wait for a row of a failed one: that may still be done, after them."""
        commit = self._store.commit
        doubtful = {key for request in requests if request.method == commit for key in request.keys}
        after = [one for one in self._waiting if one.method == commit and not doubtful.isdisjoint(one.keys)]
        for request in (*requests, *after):
            if not request.answer.done():
                request.answer.set_exception(StoreError(f"{self._name}: {reason}"))

    async def _open_store(self) -> None:
        identity = await self._store.open()
        if self._identity not in ("", identity):
            raise StoreError(
                f"its data is not that which this process began with (id {identity}, not {self._identity}); bring that"
                " back, or restart all processes that use it"
            )
        self._identity = identity
        self._is_open = True

    async def _close_store(self, within_s: float) -> None:
        self._is_open = False
        closing = create_task(self._store.close())
        done, _ = await asyncio.wait([closing], timeout=within_s)
        if not done:
            self._abandon(closing)
        elif not closing.cancelled() and (error := closing.exception()) is not None:
            logger.debug("%s: closing failed: %s", self._name, _reason(error))

    def _abandon(self, task: asyncio.Task[None]) -> None:
        task.cancel()
        self._abandoned.add(task)
        task.add_done_callback(self._abandoned.discard)


def _reason(error: BaseException) -> str:
    return str(error) if isinstance(error, StoreError) else " ".join(f"{type(error).__name__}: {error}".split())


def _check(texts: Iterable[str]) -> None:
    """Raises StoreError for a text that would fail the whole batch."""
    try:
        "".join(texts).encode()
    except UnicodeEncodeError as error:
        raise StoreError(f"{error.object!r:.80} can't be written as UTF-8: {error.reason}") from None
