"""The subscriptions of this process, and their form in its record (SPEC.md sections 6.1 and 8.5).

AutoGen's own two kinds, by topic type and by its prefix, are published as data. Any other class, including subclasses
of those, is published as "ask me", and evaluated here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import TypeAlias

from autogen_core import DefaultSubscription, Subscription, TopicId, TypePrefixSubscription, TypeSubscription

from zmqagents._logging import Log
from zmqagents._tasks import raise_if_interrupted
from zmqagents._text import check_text
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.record_pages import changed
from zmqagents.protocol.wire.records import Phase, SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.identities import agent_key
from zmqagents.runtime.operations.requests import UNREACHABLE, Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks
from zmqagents.runtime.validation import check, check_subscription

logger = Log()


# -- subscriptions -------------------------------------------------------------------------------------------------

FRAMING_BYTES = 16  # around a subscription's three texts in the record


class Subscriptions:
    """The subscriptions that were added in this process."""

    def __init__(self) -> None:
        self._entries: dict[str, SubscriptionEntry] = {}
        self._announced: Mapping[str, SubscriptionEntry] = {}
        """The entries as published in the record."""
        self._known: dict[SubscriptionEntry, set[str]] = {}
        self._opaque: dict[str, Subscription] = {}
        self.owned: dict[str, AgentKey] = {}
        """The subscriptions that a handler has added, by id, with its agent."""
        self.adopted: set[str] = set()
        """The owned subscriptions that have come from another process or from the store. An equal one replaces them."""
        self.stored: set[str] = set()
        """The owned subscriptions that are known to be stored, or about to be; see ``stored_subscriptions.py``."""

    def check(self, subscription: Subscription) -> SubscriptionEntry:
        """Return a new subscription's entry. Raises ValueError, as AutoGen does, if an equal one was added here."""
        check_subscription(subscription)
        identity = check_text("the subscription id", subscription.id)
        entry = _entry(subscription)
        opaque = entry.kind is SubscriptionKind.OPAQUE
        was_added_here = bool(self._equal_to(identity, entry) - self.adopted)
        has_equal_opaque = opaque and any(known == subscription for known in self._opaque.values())
        if was_added_here or has_equal_opaque:
            raise ValueError("Subscription already exists")
        return entry

    def _equal_to(self, identity: str, entry: SubscriptionEntry) -> set[str]:
        return self._known.get(entry, set()) | (self._entries.keys() & {identity})

    def owned_equal_to(self, subscription: Subscription) -> dict[str, SubscriptionEntry]:
        """Return the equal subscriptions that handlers in this process have added, by id."""
        entry = _entry(subscription)
        return dict.fromkeys((self._known.get(entry, set()) & self.owned.keys()) - self.adopted, entry)

    def add(self, subscription: Subscription, owner: AgentKey | None = None) -> None:
        """Add a subscription for the agent ``owner``. Raises what ``check`` does.

        An agent that subscribes again after a move replaces the subscription that has followed it.
        """
        entry = self.check(subscription)
        identity = subscription.id
        # All of these were adopted. One that another agent owns stays, so that it can follow that agent again.
        for other in self._equal_to(identity, entry):
            if other == identity or owner in (None, self.owned[other]):
                self.remove(other)
        self._put(identity, entry, owner)
        if entry.kind is SubscriptionKind.OPAQUE:
            self._opaque[identity] = subscription

    def adopt(self, identity: str, entry: SubscriptionEntry, owner: AgentKey) -> None:
        """Take over a subscription from another process, unless its agent has added it here already."""
        if identity not in self._entries and owner not in map(self.owned.get, self._known.get(entry, ())):
            self._put(identity, entry, owner)
            self.adopted.add(identity)

    def _put(self, identity: str, entry: SubscriptionEntry, owner: AgentKey | None) -> None:
        self._entries[identity] = entry
        self._announced = changed(self._announced, identity, entry)
        if entry.kind is not SubscriptionKind.OPAQUE:
            self._known.setdefault(entry, set()).add(identity)
        if owner is not None:
            self.owned[identity] = owner

    def remove(self, identity: str) -> None:
        """Remove a subscription. Raises ValueError, as AutoGen does, if there is none with that id."""
        check("id", identity, str, "the id of the subscription")
        entry = self._entries.pop(identity, None)
        if entry is None:
            raise ValueError("Subscription does not exist")
        self._announced = changed(self._announced, identity, None)
        self.owned.pop(identity, None)
        self.adopted.discard(identity)
        self.stored.discard(identity)
        if self._opaque.pop(identity, None) is None:
            self._known[entry].remove(identity)
            if not self._known[entry]:
                del self._known[entry]

    def entries(self) -> Mapping[str, SubscriptionEntry]:
        """Return the subscriptions' entries in the record, by id. A returned mapping never changes."""
        return self._announced

    def match(self, topic: TopicId) -> list[AgentKey]:
        """Return the agents that custom subscriptions send a topic to, each once.

        A subscription that raises is logged and skipped: the publisher, perhaps in another process, can't do
        anything about it.
        """
        found: dict[AgentKey, None] = {}
        for identity, subscription in self._opaque.items():
            try:
                if subscription.is_match(topic):
                    found[agent_key(subscription.map_to_agent(topic))] = None
            except BaseException as error:
                raise_if_interrupted(error)
                logger.exception(
                    "subscription-failed", "subscription %s could not be evaluated for topic %s", identity, topic
                )
        return list(found)


def size_of(identity: str, entry: SubscriptionEntry) -> int:
    """Return at least the number of bytes that a subscription adds to the record."""
    return len(f"{identity}{entry.match}{entry.agent_type}".encode()) + FRAMING_BYTES


def _entry(subscription: Subscription) -> SubscriptionEntry:
    kind = type(subscription)
    if kind is TypeSubscription or kind is DefaultSubscription:
        exact: TypeSubscription = subscription  # type: ignore[assignment]  # one of those two
        return _data(SubscriptionKind.EXACT, exact.topic_type, exact.agent_type)
    if kind is TypePrefixSubscription:
        prefix: TypePrefixSubscription = subscription  # type: ignore[assignment]  # that one
        return _data(SubscriptionKind.PREFIX, prefix.topic_type_prefix, prefix.agent_type)
    return SubscriptionEntry(SubscriptionKind.OPAQUE, "", "")


def _data(kind: SubscriptionKind, match: str, agent_type: str) -> SubscriptionEntry:
    return SubscriptionEntry(kind, check_text("the topic type", match), check_text("the agent type", agent_type))


# -- subscription handoff ------------------------------------------------------------------------------------------
# Subscriptions that handlers have added outlive their process (SPEC.md section 8.5).
#
# A program adds its own subscriptions again at each start, but nothing repeats a handler. So a stopping process hands
# these to another host. It does so at once, and not with each agent: handlers may run for longer than the subscriptions
# of a leaving node stay valid. Where a subscription is held doesn't matter, since any process can remove it.
# Stored ones are handed over too, which bridges the time until another host has read them.

TIMEOUT_S = 30.0  # for a busy process; a dead one ends the operation sooner

_Batch: TypeAlias = dict[str, tuple[SubscriptionEntry, AgentKey]]
"""Subscriptions by id, each with the agent that added it."""

SUBSCRIBE = OperationSpec[_Batch, bool](Operation.SUBSCRIBE, _Batch, bool)
UNSUBSCRIBE = OperationSpec[tuple[str, bool], bool](Operation.UNSUBSCRIBE, tuple[str, bool], bool)


class SubscriptionHandoff:
    """Both ends of SUBSCRIBE and UNSUBSCRIBE.

    ``changed`` publishes this process's subscriptions. Both it and ``has_capacity`` take the bytes that its record
    gains. ``remove_stored`` is ``StoredSubscriptions.remove``, if the store has records.
    """

    def __init__(
        self,
        node: Node,
        subscriptions: Subscriptions,
        operations: Operations,
        tasks: Tasks,
        changed: Callable[[int], None],
        has_capacity: Callable[[int], bool],
        *,
        remove_stored: Callable[[str], Awaitable[bool]] | None,
    ) -> None:
        self._remove_stored = remove_stored
        self._node = node
        self._subscriptions = subscriptions
        self._operations = operations
        self._tasks = tasks
        self._changed = changed
        self._has_capacity = has_capacity
        self._refusing: set[NodeId] = set()
        self._handed_over: set[str] = set()
        self._handing_over: asyncio.Task[None] | None = None

    def handlers(self) -> list[Handler]:
        """Return the handlers of SUBSCRIBE and UNSUBSCRIBE."""
        return [SUBSCRIBE.served_by(self._adopt), UNSUBSCRIBE.served_by(self._unsubscribe)]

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
        accepted = await self._operations.try_ask(node_id, SUBSCRIBE, batch, timeout_s=TIMEOUT_S)
        if isinstance(accepted, NoResponse):
            logger.info(
                "subscriptions-refused",
                "%s did not take over subscriptions: %s",
                self._node.label(node_id),
                accepted.error,
            )
            accepted = False
        if not accepted:
            self._refusing.add(node_id)
            return
        for identity in batch.keys() & self._subscriptions.owned.keys():
            self._subscriptions.remove(identity)
            self._handed_over.add(identity)
        self._changed(0)

    async def _adopt(self, batch: _Batch) -> bool:
        size_bytes = sum(size_of(identity, entry) for identity, (entry, _) in batch.items())
        if self._node.record.phase is not Phase.ACTIVE or not self._has_capacity(size_bytes):
            return False
        for identity, (entry, owner) in batch.items():
            if entry.kind is not SubscriptionKind.OPAQUE:
                self._subscriptions.adopt(identity, entry, owner)
        self._changed(size_bytes)
        return True

    def log_lost(self) -> None:
        """Warn of subscriptions that are neither stored nor handed over, although their agents live on."""
        entries = self._subscriptions.entries()
        directory = self._node.directory
        lost = []
        for identity, owner in self._subscriptions.owned.items():
            entry = entries[identity]
            is_custom = entry.kind is SubscriptionKind.OPAQUE
            lives_on = directory.hosts(entry.agent_type) or (is_custom and directory.home(owner) is not None)
            if lives_on and identity not in self._subscriptions.stored:
                lost.append(owner)
        if lost:
            logger.warning(
                "subscriptions-lost",
                "subscriptions added by handlers end with this process (%d, the first by %s): only TypeSubscription and"
                " TypePrefixSubscription move, and only to a host that has room for them. Add others in setup",
                len(lost),
                lost[0],
            )

    # -- removing ----------------------------------------------------------------------------------------------

    async def remove(self, identity: str) -> bool:
        """Remove a subscription that a handler has added, in whatever process; returns whether there was one."""
        if await self._remove_if_stored(identity):
            return True
        asked = {self._node.node_id}
        while not await self._remove_owned(identity):  # it may arrive here while another process is asked
            members = self._node.membership.live()
            owner = next(
                (peer for peer in members if peer.node_id not in asked and identity in peer.subscriptions), None
            )
            # An agent that has left may unsubscribe in close(): that must not end what its next instance has added.
            was_ours = identity in self._handed_over
            if owner is None:
                return was_ours
            asked.add(owner.node_id)
            try:
                if await self._operations.ask(owner.node_id, UNSUBSCRIBE, (identity, was_ours), timeout_s=TIMEOUT_S):
                    break
            except UNREACHABLE:  # it has gone, or is too old to have such subscriptions
                continue
        return True

    async def _unsubscribe(self, argument: tuple[str, bool]) -> bool:
        identity, if_adopted = argument
        subscriptions = self._subscriptions
        if not if_adopted:
            return await self._remove_if_stored(identity) or await self._remove_owned(identity)
        # The sender of a stored one deletes its records itself, perhaps only with a handler's commit.
        may_remove = identity in subscriptions.adopted or identity in subscriptions.stored
        return may_remove and await self._remove_owned(identity)

    async def _wait_for_handover(self) -> None:
        while self._handing_over is not None and not self._handing_over.done():
            await asyncio.wait([self._handing_over])

    async def _remove_if_stored(self, identity: str) -> bool:
        await self._wait_for_handover()
        return self._remove_stored is not None and await self._remove_stored(identity)

    async def _remove_owned(self, identity: str) -> bool:
        await self._wait_for_handover()
        if identity not in self._subscriptions.owned:
            return False
        self._subscriptions.remove(identity)
        self._changed(0)
        return True
