"""Admits messages to agent types that have concurrency limits. ``pool.py`` has the rules of one type's queue."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Mapping
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from autogen_core import MessageContext

from zmqagents.errors import BackpressureError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import LEAVING, LINEAGE, Record
from zmqagents.runtime.context import HeldTurn, Lineage, RunningHandler, running_handler
from zmqagents.runtime.limits.concurrency import TypeLimits
from zmqagents.runtime.limits.pool import UNKNOWN, Pool, Turn
from zmqagents.runtime.tasks import STOPPED

T = TypeVar("T")


class Turns:
    """The queues of one running runtime."""

    def __init__(self, node: Node, limits: Mapping[str, TypeLimits]) -> None:
        self._node = node
        self.limits = limits
        """By agent type; empty if no type has any, and then ``take`` need not be called."""
        self.pools: dict[str, Pool] = {}
        self.awaited_jobs: Counter[tuple[Lineage, int]] = Counter()
        """The lineages of handlers that await a job, each with that job's marker."""
        self.on_nested_wait: list[Callable[[], None]] = []
        """Called when a message is queued that others wait for, which is how a deadlock can begin."""
        self.on_queued: list[Callable[[Pool], None]] = []
        self._leaving = False

    async def take(
        self,
        handler: RunningHandler,
        message: Any,
        context: MessageContext,
        *,
        refusable: bool = True,
        movable: bool = True,
        first: bool = False,
    ) -> None:
        """Wait until the handler may start. ``handler.end()`` must follow, also if this raises.

        ``first`` puts it at the head of the queue for slots: it was interrupted, and has waited once already.
        Raises DeadlockError; BackpressureError if it is ``refusable``; RedirectedError if it is ``movable``.
        """
        agent_type = agent_type_of(handler.key)
        limits = self.limits.get(agent_type)
        if limits is None:
            return
        if limits.slots_of is not None and limits.slots_of in self.limits:
            agent_type = limits.slots_of
        pool = self.pools.get(agent_type) or self._new_pool(agent_type)
        interleaves = limits.interleaves(message, context)
        turn = Turn(pool, pool.next_id(), handler.key, type(message), handler.lineage, handler.own_chain, movable)
        turn.per_agent, turn.first = limits.concurrency.per_agent, first
        handler.turn = turn
        handler.lineage += (turn.id,)
        # The queue of a migrating agent must not grow. But a message that needs only a slot may be awaited here.
        is_going = self._leaving or (self._node.agents.is_draining(turn.key) and pool.is_occupied(turn.key))
        pool.add(turn, interleaves=interleaves, redirects=is_going and self._can_redirect(turn))
        if turn.granted is None:
            return
        max_queued = pool.limits.max_queued
        # Under ``per_minute`` every message is queued for its permit, also in an idle process.
        is_full = max_queued is not None and len(pool.queued) - min(pool.startable, 1) > max_queued
        if is_full and refusable and not turn.may_borrow and not turn.granted.done():
            pool.refused += 1
            label = self._node.label(self._node.node_id)
            raise BackpressureError(
                f"the queue of agent type {agent_type!r} on {label} is full (max_queued={max_queued}): the call to"
                f" {handler.key} was not executed",
                peer=label,
            )
        for notify in self.on_queued:
            notify(pool)
        if turn.lineage:
            for listener in self.on_nested_wait:
                listener()
        if context.is_rpc:
            context.cancellation_token.link_future(turn.granted)
        await turn.granted

    @asynccontextmanager
    async def awaiting_job(self, marker: int) -> AsyncIterator[None]:
        """Wraps the wait for a job: a handler that waits gives up its slot meanwhile."""
        handler = running_handler()
        if handler is None or not handler.lineage:
            yield
            return
        edge = handler.lineage, marker
        self.awaited_jobs[edge] += 1
        try:
            async with _suspended(handler.turn, give_up_slot=True):
                yield
        finally:
            self.awaited_jobs[edge] -= 1
            if not self.awaited_jobs[edge]:
                del self.awaited_jobs[edge]

    def group_of(self, key: AgentKey) -> Hashable:
        """The agent's tenant (``fair_by``), or else the agent itself."""
        limits = self.limits.get(agent_type_of(key))
        return key if limits is None else limits.group_of(key)

    def hosts_changed(self) -> None:
        """Divide cluster-wide limits anew, and redirect queued messages if this process is stopping."""
        self._leaving = self._node.record.phase is LEAVING
        for pool in self.pools.values():
            if self._leaving:
                pool.redirect([turn for turn in pool.queued if self._can_redirect(turn)])
            self._share(pool)

    def shared_pool(self, agent_type: str) -> Pool | None:
        """The queue of a type with ``per_cluster``. None while stopping: the other hosts have divided this share."""
        limits = self.limits.get(agent_type)
        if limits is None or limits.concurrency.per_cluster is None or self._leaving:
            return None
        return self.pools.get(agent_type) or self._new_pool(agent_type)

    def _new_pool(self, agent_type: str) -> Pool:
        limits = self.limits[agent_type]
        pool = self.pools[agent_type] = Pool(agent_type, limits.concurrency, limits.group_of)
        self._share(pool)
        return pool

    def _share(self, pool: Pool) -> None:
        """All hosts sort themselves alike, so they agree on who gets the remainder."""
        if pool.limits.per_cluster is not None:
            hosts = sorted({self._node.node_id, *self._node.directory.hosts(pool.agent_type)})
            share, remainder = divmod(pool.limits.per_cluster, len(hosts))
            pool.share.own = max(share + (hosts.index(self._node.node_id) < remainder), 1)
            pool.resize()

    def _can_redirect(self, turn: Turn) -> bool:
        """Whether another process can take the message, and no handler that has to end here waits for it."""
        node = self._node
        if not turn.movable or turn.key in node.record.pinned or node.agents.chains.is_here(turn.chain):
            return False
        return any(host != node.node_id for host in node.directory.hosts(turn.pool.agent_type))


def job_marker(agent: AgentKey, job_id: str) -> int:
    """Stands for a job in the lineage of its handler, so that deadlocks through jobs are found."""
    digest = hashlib.blake2b(repr((agent, job_id)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") >> 1


async def await_call(turn: HeldTurn, response: Awaitable[T]) -> T:
    """Await a call that the handler of ``turn`` makes. Its slot can be borrowed meanwhile."""
    async with _suspended(turn, give_up_slot=False):
        return await response


@asynccontextmanager
async def _suspended(turn: HeldTurn | None, *, give_up_slot: bool) -> AsyncIterator[None]:
    if turn is None or not turn.suspend(give_up_slot=give_up_slot):
        yield
        return
    cancelled = False
    try:
        yield
    except STOPPED:
        cancelled = True
        raise
    finally:
        await turn.resume(at_once=cancelled)


_LINEAGE_KEY = "zmqagents-lineage"


def add_lineage(context: f.Context, lineage: Lineage, receiver: Record) -> f.Context:
    """The context of a request, with the lineage if its receiver reads that."""
    if LINEAGE not in receiver.features:
        return context
    return {**(context or {}), _LINEAGE_KEY: " ".join(f"{turn_id:x}" for turn_id in lineage)}


def take_lineage(request: f.Request, sender: Record | None) -> Lineage:
    """Remove the lineage from the context of a nested request, and return it."""
    text = request.context.pop(_LINEAGE_KEY, "") if request.context else ""
    if sender is None or LINEAGE not in sender.features:
        return (UNKNOWN,)
    try:
        return tuple(int(turn_id[:16], 16) for turn_id in text.split())
    except ValueError:
        return (UNKNOWN,)
