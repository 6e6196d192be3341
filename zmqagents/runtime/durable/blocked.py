"""Releases durable work that no live host could handle, once one may, or once it has waited for ``event_retention_s``.

A blocked message stands in a queue of its own, which the scheduler doesn't read, so it costs nothing and delays nobody.
Releasing only makes it due again. Its next attempt runs it, blocks it again, or dead-letters it if it is overdue.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection

from zmqagents.protocol.wire.ids import NodeId, agent_type_of
from zmqagents.protocol.wire.records import HostedType
from zmqagents.runtime.cluster.view import ClusterView
from zmqagents.runtime.durable.store.message import DurableMessage
from zmqagents.runtime.durable.store.schema import blocked_queue_of
from zmqagents.runtime.durable.store.storage import PAGE, MessageStore
from zmqagents.runtime.identities import without_uuids
from zmqagents.state.records import MAX_NUMBER

RESCAN_S = 5.0  # after a change of hosts, until all have heard of it and have written what they blocked before
MAX_HOLD_S = 10.0  # for which a home starts nothing of a type while it releases; then isolation outranks order


class BlockedWork:
    """The blocked messages in the store. ``announce`` schedules one that was released."""

    def __init__(
        self, view: ClusterView, store: MessageStore, announce: Callable[[DurableMessage], Awaitable[None]]
    ) -> None:
        self._view = view
        self._store = store
        self._announce = announce
        self._hosts: dict[str, dict[NodeId, HostedType]] = {}
        """By type: its hosts at the last scan."""
        self._hosted: set[str] = set()
        """All types that had a host then."""
        self._rescans_s: dict[str, float] = {}
        """By type: when it is scanned again after a change."""

    async def release_own(self, agent_type: str, is_ours: Callable[[DurableMessage], bool]) -> None:
        """A home does this before it reads the type's queue, or later jobs would overtake. Raises StoreError."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + MAX_HOLD_S
        async for page in self._store.in_queue(blocked_queue_of(agent_type)):
            await self._release([message for message in page if is_ours(message) and self._may_run(message)])
            if loop.time() > until_s:
                break

    async def release_runnable(self, agent_types: Collection[str]) -> None:
        """Release what the homes have missed, in the types whose hosts have changed. Raises StoreError."""
        now_s = asyncio.get_running_loop().time()
        hosts = {name: dict(self._view.claimants(name)) for name in agent_types}
        changed = {name for name in agent_types if self._hosts.get(name) != hosts[name]}
        # Any job may be waiting for a type that has just got a host. One whose name has a UUID never comes back.
        hosted = {name for name in self._view.hosted_types() if without_uuids(name) == name}
        if hosted - self._hosted:
            changed = set(agent_types)
        # A process that has not heard of the change yet may block more, so each type is scanned once again later.
        rescans = {name for name, at_s in self._rescans_s.items() if at_s <= now_s}
        for agent_type in await self._with_work(changed | rescans, MAX_NUMBER):
            runnable: list[DurableMessage] = []
            async for page in self._store.in_queue(blocked_queue_of(agent_type)):
                runnable += filter(self._may_run, page)
            await self._release(runnable)
        # Only now, so that a scan that fails is repeated.
        self._hosts = hosts
        self._hosted = hosted
        self._rescans_s = {name: at_s for name, at_s in self._rescans_s.items() if name not in rescans}
        self._rescans_s.update(dict.fromkeys(changed, now_s + RESCAN_S))

    async def release_overdue(self, agent_types: Collection[str]) -> None:
        """Release what has waited too long. Raises StoreError."""
        now_ms = self._store.clock.now_ms()
        for agent_type in await self._with_work(agent_types, now_ms):
            async for page in self._store.in_queue(blocked_queue_of(agent_type)):
                overdue = [message for message in page if message.due_ms <= now_ms]
                await self._release(overdue)
                if len(overdue) < len(page):
                    break

    async def _with_work(self, agent_types: Collection[str], until_ms: int) -> list[str]:
        if not agent_types:
            return []
        sizes = await self._store.store.queue_sizes(list(map(blocked_queue_of, agent_types)), until_ms)
        return [agent_type for agent_type, size in zip(agent_types, sizes, strict=True) if size.length]

    def _may_run(self, message: DurableMessage) -> bool:
        """A registered instance or a host of an earlier release announces no classes, so only an attempt can tell."""
        if message.blocked is not None and message.blocked.needs:
            return self._view.is_hosted(message.blocked.needs)
        version = 0 if message.blocked is None else message.blocked.state_version
        return bool(self._view.pinned_at(message.agent)) or any(
            hosted.release is None or (hosted.handles(message.type_name) and hosted.release.state_version >= version)
            for hosted in self._view.hosts(agent_type_of(message.agent)).values()
        )

    async def _release(self, messages: list[DurableMessage]) -> None:
        changes = [(message, message.unblocked()) for message in messages]
        changes.sort(key=lambda change: (change[1].due_ms, change[1].created_us))  # their original order
        for start in range(0, len(changes), PAGE):
            swaps = await asyncio.gather(*(self._store.swap(*change) for change in changes[start : start + PAGE]))
            for applied, latest in swaps:
                if applied and latest is not None:
                    await self._announce(latest)
