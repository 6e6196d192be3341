"""Each user's share of one server: of its open requests, and of its event loop.

A user who is alone may use all of both. Others still get in, through a reserve beyond ``max_requests``. While several
users are active, each one's requests start a few at a time, and large bodies and turns are followed by pauses.

Decoding JSON holds the GIL, so no thread keeps a body with a million values from blocking the event loop, here and in
the worker. Such a body is refused while it would delay others, and always by a server that has limits per user.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from zmqagents.http.problems import ProblemError
from zmqagents.http.settings import AppSettings

ACTIVE_S = 30  # a user counts as active for this long after a request: about the time to read and to type
MIN_RESERVE = 16  # requests beyond max_requests; otherwise a quarter of that
RESERVE_PER_USER = 8  # a page or two
CONCURRENT_STARTS = 4
MAX_VALUES_COST_S = 0.035
"""The highest cost that ``bodies.measure`` may report for a body on a shared server.

It leaves a margin below 100 ms for the garbage collector.
"""
MIN_COST_S = 0.001  # a smaller body costs less than the rest of its request
PAUSE_PER_COST = 10  # a body is handled several times: by the server, by the store's host and by the worker
PAUSE_PER_SUBMISSION = 3  # times its latency, which rises with the load of this server, the worker and the store
MAX_SUBMISSION_S = 0.5  # a slower one waits for a host, which says nothing about load


@dataclass
class Share:
    """What one user has in use."""

    open_requests: int = 0
    paused_until_s: float = 0.0
    next_submission_s: float = 0.0
    starts: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(CONCURRENT_STARTS))
    submitting: asyncio.Semaphore = field(default_factory=asyncio.Semaphore)
    preparing: asyncio.Lock = field(default_factory=asyncio.Lock)


class UserShares:
    """Divides the server among its users. Without authentication, all clients are the one user None."""

    def __init__(self, settings: AppSettings) -> None:
        self._settings = settings
        self._shares: dict[str | None, Share] = {}
        self.open_requests = 0
        self._latest: dict[str | None, float] = {}
        """When the two latest users have sent a request."""

    @property
    def capacity(self) -> int:
        """The most open requests, with the reserve."""
        limit = self._settings.max_requests
        return limit if self._settings.authenticate is None else limit + max(limit // 4, MIN_RESERVE)

    def open(self, user: str | None) -> None:
        """Count another open request of the user, until ``close``. Raises ProblemError."""
        share = self._shares.get(user) or Share()
        own_limit = self._settings.max_requests_per_user
        if own_limit is not None and share.open_requests >= own_limit:
            raise ProblemError(
                "over-quota", f"you have reached the limit of {share.open_requests:,} open requests and streams"
            )
        may_use_reserve = share.open_requests < min(RESERVE_PER_USER, self._settings.max_requests)
        if self.open_requests >= self._settings.max_requests and not may_use_reserve:
            raise ProblemError("over-quota", "the server is busy, and you have used up your share of open requests")
        self._note_activity(user)
        self._shares[user] = share
        share.open_requests += 1
        self.open_requests += 1

    def close(self, user: str | None) -> None:
        """Count the end of one of the user's open requests."""
        self.open_requests -= 1
        self._shares[user].open_requests -= 1
        self._drop_if_unused(user)

    def _drop_if_unused(self, user: str | None) -> None:
        share = self._shares.get(user)
        if share is None or share.open_requests:
            return
        needed_until_s = max(share.paused_until_s, share.next_submission_s)
        if needed_until_s > _now_s():  # a pause is for the user's next request
            asyncio.get_running_loop().call_at(needed_until_s, self._drop_if_unused, user)
        else:
            del self._shares[user]

    def _note_activity(self, user: str | None) -> None:
        self._latest.pop(user, None)
        self._latest[user] = _now_s()
        if len(self._latest) > 2:
            del self._latest[next(iter(self._latest))]

    def _is_alone(self, user: str | None) -> bool:
        for other, at_s in self._latest.items():
            if other != user and at_s > _now_s() - ACTIVE_S:
                return False
        return self.open_requests == self._shares[user].open_requests

    def preparing(self, user: str | None) -> asyncio.Lock:
        """Return the lock to hold while a thread works on a body of this user.

        Many such threads would starve the event loop.
        """
        return self._shares[user].preparing

    def check_values(self, user: str | None, values_s: float) -> None:
        """Raise ProblemError if a body's JSON values, which take this long, would delay other users."""
        if values_s <= MAX_VALUES_COST_S:
            return
        detail = "the body has so many JSON values that it would delay other users: send the data as a file"
        if self._settings.has_user_limits:
            raise ProblemError("too-large", detail)
        if not self._is_alone(user):
            raise ProblemError("over-quota", detail, retry_after_s=ACTIVE_S)

    async def start(self, user: str | None, *, cost_s: float, hold_s: float) -> Callable[[], None]:
        """Wait until one of the user's open requests may start.

        Args:
            user: Its user.
            cost_s: That of its body.
            hold_s: After this time it counts as waiting for an agent, and the user's next request may start.

        Returns:
            What lets that next request start sooner. Call it at least once.
        """
        if self._is_alone(user):
            return lambda: None
        share = self._shares[user]
        release = await _acquire(share.starts)
        try:
            while (pause_s := share.paused_until_s - _now_s()) > 0:  # noqa: ASYNC110 - a pause may be extended
                await asyncio.sleep(pause_s)
        except BaseException:
            release()
            raise
        self.charge(user, cost_s)
        asyncio.get_running_loop().call_later(hold_s, release)
        return release

    @asynccontextmanager
    async def submitting(self, user: str | None) -> AsyncIterator[None]:
        """Pace the user's turns; the block submits one.

        Unpaced, one user's turns would saturate a worker that has no ``per_process``.
        """
        if user not in self._shares or self._is_alone(user):
            yield
            return
        share = self._shares[user]
        release = await _acquire(share.submitting)
        loop = asyncio.get_running_loop()
        begun_s = loop.time()
        overdue = loop.call_later(MAX_SUBMISSION_S, release)
        try:
            yield
        finally:
            overdue.cancel()
            share.next_submission_s = loop.time() + PAUSE_PER_SUBMISSION * min(loop.time() - begun_s, MAX_SUBMISSION_S)
            loop.call_at(share.next_submission_s, release)

    def charge(self, user: str | None, cost_s: float) -> None:
        """Delay the user's next request, for a body or response that takes this long to handle."""
        if cost_s >= MIN_COST_S and not self._is_alone(user):
            share = self._shares[user]
            share.paused_until_s = max(share.paused_until_s, _now_s()) + PAUSE_PER_COST * cost_s


async def _acquire(semaphore: asyncio.Semaphore) -> Callable[[], None]:
    """Acquire a semaphore, and return a function that releases it. Only its first call counts."""
    await semaphore.acquire()
    is_held = True

    def release() -> None:
        nonlocal is_held
        if is_held:
            is_held = False
            semaphore.release()

    return release


def _now_s() -> float:
    return asyncio.get_running_loop().time()
