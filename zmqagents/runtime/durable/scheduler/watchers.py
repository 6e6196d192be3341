"""The requests that wait at a home for one of its jobs to change."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TypeAlias

from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.durable.message import DurableMessage

MIN_RECHECK_S = 20.0
RECHECKS_PER_S = 5  # of all watchers together, however many there are
STAND_IN_S = 0.25  # in a process that is not the job's home, and so is notified of nothing

_Change: TypeAlias = asyncio.Future[DurableMessage | None]


class Watchers:
    """A watcher is notified of every change that this process knows of, and rechecks the store only rarely."""

    def __init__(self, own: NodeId, home_of: Callable[[AgentKey], NodeId | None]) -> None:
        self._own = own
        self._home_of = home_of
        self._by_key: dict[str, dict[_Change, tuple[AgentKey, NodeId | None, bool]]] = {}
        self._count = 0
        self.stand_ins = 0
        """How many wait here although this process is not their job's home."""

    @contextmanager
    def watch(self, agent: AgentKey, key: str, *, dispatch: bool) -> Iterator[_Change]:
        """A future for the message once it is no longer due; with ``dispatch``, also once it is sent to a host.

        None means that the store has to be read.
        """
        loop, home = asyncio.get_running_loop(), self._home_of(agent)
        change: _Change = loop.create_future()
        watchers = self._by_key.setdefault(key, {})
        watchers[change] = agent, home, dispatch
        self._count += 1
        self.stand_ins += home != self._own
        recheck_s = max(MIN_RECHECK_S if home == self._own else STAND_IN_S, self._count / RECHECKS_PER_S)
        timer = loop.call_later(recheck_s if home in (self._own, None) else STAND_IN_S, _resolve, change, None)
        try:
            yield change
        finally:
            timer.cancel()
            self._count -= 1
            self.stand_ins -= home != self._own
            del watchers[change]
            if not watchers:
                del self._by_key[key]

    def notify(self, key: str, message: DurableMessage | None) -> None:
        """The message is no longer due."""
        for change in self._by_key.get(key, ()):
            _resolve(change, message)

    def dispatched(self, key: str) -> None:
        """A host has been asked for an attempt."""
        for change, (_, _, dispatch) in self._by_key.get(key, {}).items():
            if dispatch:
                _resolve(change, None)

    def homes_changed(self) -> None:
        """Wake those that have to wait elsewhere now."""
        for watchers in self._by_key.values():
            for change, (agent, home, _) in watchers.items():
                if self._home_of(agent) != home:
                    _resolve(change, None)


def _resolve(change: _Change, message: DurableMessage | None) -> None:
    if not change.done():
        change.set_result(message)
