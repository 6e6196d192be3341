"""Tells open pages that their conversations have changed, by comparing versions in the store.

A process reads the versions of all its watched conversations of one type together, once a second. No host knows of a
watcher, so none can lose it, and the first read after an outage finds whatever has changed meanwhile.

*Rejected:* subscribing at the conversation's host. That would keep it loaded, and would have to follow it after a crash
or a deploy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from zmqagents.errors import RuntimeNotStartedError, UnsupportedError
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.operations.requests import NO_RESPONSE
from zmqagents.runtime.tasks import Tasks

WATCH_S = 1.0
WATCHED_PAGE = 1_000  # conversations in one read, for which the host's commits wait


@dataclass(eq=False, slots=True)
class _Watch:
    agent: AgentKey
    version: int
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    error: Exception | None = None

    def end(self, error: Exception) -> None:
        self.error = error
        self.changed.set()


class ChangeWatcher:
    """Watches conversations. ``versions_of`` returns numbers that change with those of one type."""

    def __init__(self, versions_of: Callable[[list[AgentKey]], Awaitable[list[int]]], tasks: Tasks) -> None:
        self._versions_of = versions_of
        self._tasks = tasks
        self._watches: dict[str, set[_Watch]] = {}
        """The watches by agent type. Each type has a task, so that one without hosts holds up no other."""

    async def changes(self, agent: AgentKey) -> AsyncGenerator[None]:
        """Yield once the conversation is watched, and then after its changes. A slow reader gets several as one."""
        [version] = await self._versions_of([agent])  # before the first yield, so that no later change is missed
        watch, agent_type = _Watch(agent, version), agent_type_of(agent)
        if agent_type not in self._watches:
            self._watches[agent_type] = set()
            polling = self._tasks.spawn(self._poll(agent_type), self._tasks.context)
            polling.add_done_callback(partial(self._polling_ended, agent_type))
        watches = self._watches[agent_type]
        watches.add(watch)
        try:
            while watch.error is None:
                watch.changed.clear()
                yield
                await watch.changed.wait()
            raise watch.error
        finally:
            watches.discard(watch)

    async def _poll(self, agent_type: str) -> None:
        while self._watches[agent_type]:
            await asyncio.sleep(WATCH_S)
            watches = list(self._watches[agent_type])
            for start in range(0, len(watches), WATCHED_PAGE):
                await self._compare(watches[start : start + WATCHED_PAGE])
        del self._watches[agent_type]  # not in the callback, before which another watch may begin

    async def _compare(self, watches: Sequence[_Watch]) -> None:
        try:
            versions = await self._versions_of([watch.agent for watch in watches])
        except (UnsupportedError, RuntimeNotStartedError) as error:  # the former from a host in another language
            for watch in watches:
                watch.end(error)
        except NO_RESPONSE:  # the hosts or the store are out, and a later read catches up
            pass
        else:
            for watch, version in zip(watches, versions, strict=True):
                if watch.version != version:
                    watch.version = version
                    watch.changed.set()

    def _polling_ended(self, agent_type: str, task: asyncio.Task[None]) -> None:
        """End the watches if the runtime has stopped, or a read has raised something unforeseen."""
        if isinstance(error := self._tasks.error_of(task), Exception):
            for watch in self._watches.pop(agent_type):
                watch.end(error)
