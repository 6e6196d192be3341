"""Subscriptions that handlers have added outlive their process (SPEC.md section 8.5).

A program adds its own subscriptions again at each start, but nothing repeats a handler. So a stopping process hands
these to another host. It does so at once, and not with each agent: handlers may run for longer than the subscriptions
of a leaving node stay valid. Where a subscription is held doesn't matter, since any process can remove it.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import TypeAlias

from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import PeerLost, ZmqAgentsError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import Phase, SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.events.subscriptions import Subscriptions
from zmqagents.runtime.operations import Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

logger = logging.getLogger("zmqagents")

TIMEOUT_S = 30.0  # for a busy process; a dead one ends the operation sooner

_Batch: TypeAlias = dict[str, tuple[SubscriptionEntry, AgentKey]]
"""Subscriptions by id, each with the agent that added it."""

SUBSCRIBE = OperationSpec[_Batch, bool](Operation.SUBSCRIBE, _Batch, bool)
UNSUBSCRIBE = OperationSpec[tuple[str, bool], bool](Operation.UNSUBSCRIBE, tuple[str, bool], bool)


class SubscriptionHandoff:
    """Both ends of SUBSCRIBE and UNSUBSCRIBE. ``changed`` publishes this process's subscriptions."""

    def __init__(
        self,
        node: Node,
        subscriptions: Subscriptions,
        operations: Operations,
        tasks: Tasks,
        changed: Callable[[], None],
    ) -> None:
        self._node = node
        self._subscriptions = subscriptions
        self._operations = operations
        self._tasks = tasks
        self._changed = changed
        self._refusing: set[NodeId] = set()
        self._handed_over: set[str] = set()
        self._handing_over: asyncio.Task[None] | None = None
        operations.serve(SUBSCRIBE, self._adopt)
        operations.serve(UNSUBSCRIBE, self._unsubscribe)

    # -- handing over ------------------------------------------------------------------------------------------

    def poll(self) -> None:
        """Start to hand over, if this process is stopping and has a successor. Call it whenever either may be new."""
        if self._node.record.phase is Phase.LEAVING and self._handing_over is None and self._batches():
            self._handing_over = self._tasks.spawn(self._hand_over(), self._tasks.context)

    def _batches(self) -> dict[NodeId, _Batch]:
        batches: dict[NodeId, _Batch] = {}
        entries = self._subscriptions.entries()
        for identity, owner in self._subscriptions.owned.items():
            entry = entries[identity]
            hosts = self._node.directory.hosts(entry.agent_type).keys() - self._refusing
            if hosts:
                home = self._node.directory.home(owner)
                batches.setdefault(home if home and home in hosts else min(hosts), {})[identity] = entry, owner
        return batches

    async def _hand_over(self) -> None:
        try:
            while batches := self._batches():
                await asyncio.gather(*(self._send(node_id, batch) for node_id, batch in batches.items()))
        finally:
            self._handing_over = None

    async def _send(self, node_id: NodeId, batch: _Batch) -> None:
        try:
            accepted = await self._operations.ask(node_id, SUBSCRIBE, batch, timeout_s=TIMEOUT_S)
        except (ZmqAgentsError, UndeliverableException) as error:
            logger.info("%s did not take over subscriptions: %s", self._node.label(node_id), error)
            accepted = False
        if not accepted:
            self._refusing.add(node_id)
            return
        for identity in batch.keys() & self._subscriptions.owned.keys():
            self._subscriptions.remove(identity)
            self._handed_over.add(identity)
        self._changed()

    async def _adopt(self, batch: _Batch) -> bool:
        if self._node.record.phase is not Phase.ACTIVE:
            return False
        for identity, (entry, owner) in batch.items():
            if entry.kind is not SubscriptionKind.OPAQUE:
                self._subscriptions.adopt(identity, entry, owner)
        self._changed()
        return True

    def log_lost(self) -> None:
        """This process leaves now: warn of subscriptions that end although the agents that added them live on."""
        entries, directory = self._subscriptions.entries(), self._node.directory
        lost = [
            owner
            for identity, owner in self._subscriptions.owned.items()
            if directory.hosts(entries[identity].agent_type)
            or (entries[identity].kind is SubscriptionKind.OPAQUE and directory.home(owner) is not None)
        ]
        if lost:
            logger.warning(
                "subscriptions added by handlers end with this process (%d, the first by %s): only TypeSubscription and"
                " TypePrefixSubscription move, and only to zmqagents 0.2 or later. Add them again in load_state()",
                len(lost),
                lost[0],
            )

    # -- removing ----------------------------------------------------------------------------------------------

    async def remove(self, identity: str) -> bool:
        """Remove a subscription that a handler has added, in whatever process; returns whether there was one."""
        asked = {self._node.node_id}
        while not await self._remove_owned(identity):  # it may arrive here while another process is asked
            members = self._node.membership.live()
            holder = next((one for one in members if one.node_id not in asked and identity in one.subscriptions), None)
            # An agent that has left may unsubscribe in close(): that must not end what its next instance has added.
            was_ours = identity in self._handed_over
            if holder is None:
                return was_ours
            asked.add(holder.node_id)
            try:
                if await self._operations.ask(holder.node_id, UNSUBSCRIBE, (identity, was_ours), timeout_s=TIMEOUT_S):
                    break
            except (UndeliverableException, PeerLost):  # it has gone, or is too old to have such subscriptions
                continue
        return True

    async def _unsubscribe(self, argument: tuple[str, bool]) -> bool:
        identity, if_adopted = argument
        return (not if_adopted or identity in self._subscriptions.adopted) and await self._remove_owned(identity)

    async def _remove_owned(self, identity: str) -> bool:
        while self._handing_over is not None and not self._handing_over.done():
            await asyncio.wait([self._handing_over])
        if identity not in self._subscriptions.owned:
            return False
        self._subscriptions.remove(identity)
        self._changed()
        return True
