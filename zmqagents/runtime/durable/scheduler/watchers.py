"""The requests that wait at a home for one of its jobs to change."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NamedTuple, TypeAlias

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.durable.message import DurableMessage

MIN_RECHECK_S = 20.0
RECHECK_EVERY_S = 0.2  # one watcher at a time, however many there are
STAND_IN_S = 0.25  # in a process that is not the job's home, and so is notified of nothing
MAX_RECENT, MAX_RECENT_BYTES, RECENT_S = 1_024, 4_096, 1.0  # outcomes retained for a request that is on its way

_Change: TypeAlias = asyncio.Future[DurableMessage | None]


class _Watcher(NamedTuple):
    agent: AgentKey
    home: NodeId | None
    recheck_s: float


class Watchers:
    """A watcher is notified of every change that this process knows of, and rechecks the store only rarely."""

    def __init__(self, own: NodeId, home_of: Callable[[AgentKey], NodeId | None]) -> None:
        self._own = own
        self._home_of = home_of
        self._loop = asyncio.get_running_loop()
        self._by_key: dict[str, dict[_Change, bool]] = {}
        self._all: OrderedDict[_Change, _Watcher] = OrderedDict()
        self._recent: OrderedDict[str, tuple[DurableMessage, float]] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self.stand_ins = 0
        """How many wait here although this process is not their job's home."""

    @contextmanager
    def watch(self, agent: AgentKey, key: str, *, dispatch: bool) -> Iterator[_Change]:
        """A future for the message once it is no longer due; with ``dispatch``, also once it is sent to a host.

        None means that the store has to be read.
        """
        home, change = self._home_of(agent), self._loop.create_future()
        patience_s = MIN_RECHECK_S if home == self._own else STAND_IN_S
        watchers = self._by_key.setdefault(key, {})
        watchers[change] = dispatch
        self._all[change] = _Watcher(agent, home, self._loop.time() + patience_s)
        self.stand_ins += home != self._own
        if home not in (self._own, None):  # the caller has to ask that one
            self._loop.call_later(STAND_IN_S, _resolve, change, None)
        elif self._timer is None:
            self._timer = self._loop.call_later(STAND_IN_S, self._recheck)
        try:
            yield change
        finally:
            self.stand_ins -= home != self._own
            del self._all[change], watchers[change]
            if not watchers:
                del self._by_key[key]

    def _recheck(self) -> None:
        self._timer = None
        if self._all:
            change, oldest = next(iter(self._all.items()))
            wait_s = oldest.recheck_s - self._loop.time()
            if wait_s <= 0:
                _resolve(change, None)
                self._all.move_to_end(change)
            self._timer = self._loop.call_later(max(wait_s, RECHECK_EVERY_S), self._recheck)

    def recent(self, key: str) -> DurableMessage | None:
        """The job, if it has just succeeded here. A quick job often ends before its caller asks for the result."""
        job, until_s = self._recent.get(key, (None, 0.0))
        return job if self._loop.time() < until_s else None

    def forget(self, key: str) -> None:
        """The record has been written by something other than an attempt."""
        self._recent.pop(key, None)

    def notify(self, key: str, message: DurableMessage | None) -> None:
        """The message is no longer due."""
        self.forget(key)
        if key in self._by_key:
            for change in self._by_key[key]:
                _resolve(change, message)
        elif message is not None and message.state == "succeeded" and 0 < len(message.body or b"") <= MAX_RECENT_BYTES:
            self._recent[key] = message, self._loop.time() + min(RECENT_S, message.retention_ms / 1_000)
            if len(self._recent) > MAX_RECENT:
                self._recent.popitem(last=False)

    def dispatched(self, key: str) -> None:
        """A host has been asked for an attempt."""
        for change, dispatch in self._by_key.get(key, {}).items():
            if dispatch:
                _resolve(change, None)

    def homes_changed(self) -> None:
        """Wake those that have to wait elsewhere now."""
        self._recent.clear()
        for change, watcher in self._all.items():
            if self._home_of(watcher.agent) != watcher.home:
                _resolve(change, None)


def _resolve(change: _Change, message: DurableMessage | None) -> None:
    if not change.done():
        change.set_result(message)
