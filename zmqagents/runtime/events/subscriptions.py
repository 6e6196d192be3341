"""The subscriptions of this process, and their form in its record (SPEC.md sections 6.1 and 8.5).

AutoGen's own two kinds, by topic type and by its prefix, are published as data. Any other class, including subclasses
of those, is published as "ask me", and evaluated here.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from autogen_core import DefaultSubscription, Subscription, TopicId, TypePrefixSubscription, TypeSubscription

from zmqagents._tasks import raise_if_interrupted
from zmqagents._text import check_text
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.protocol.wire.record_pages import changed
from zmqagents.protocol.wire.records import SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.identities import agent_key
from zmqagents.runtime.validation import check, check_subscription

logger = logging.getLogger("zmqagents")


class Subscriptions:
    """The subscriptions that were added in this process."""

    def __init__(self) -> None:
        self._entries: dict[str, SubscriptionEntry] = {}
        self._told: Mapping[str, SubscriptionEntry] = {}
        """The same, as published in the record."""
        self._known: dict[SubscriptionEntry, set[str]] = {}
        self._opaque: dict[str, Subscription] = {}
        self.owned: dict[str, AgentKey] = {}
        """The subscriptions that a handler has added, by id, with its agent."""
        self.adopted: set[str] = set()
        """Those of them that have come from another process."""

    def add(self, subscription: Subscription, owner: AgentKey | None = None) -> None:
        """Raises ValueError, as AutoGen does, if an equal one was added here. ``owner`` is the agent that adds it.

        An agent that subscribes again after a move replaces the subscription that has followed it.
        """
        check_subscription(subscription)
        identity = check_text("the subscription id", subscription.id)
        entry = _entry(subscription)
        opaque = entry.kind is SubscriptionKind.OPAQUE
        equal = self._known.get(entry, set()) | (self._entries.keys() & {identity})
        if equal - self.adopted or (opaque and any(known == subscription for known in self._opaque.values())):
            raise ValueError("Subscription already exists")
        for other in equal:
            if other == identity or owner in (None, self.owned[other]):
                self.remove(other)
        self._put(identity, entry, owner)
        if opaque:
            self._opaque[identity] = subscription

    def adopt(self, identity: str, entry: SubscriptionEntry, owner: AgentKey) -> None:
        """Take over a subscription from another process, unless its agent has added it here already."""
        if identity not in self._entries and owner not in map(self.owned.get, self._known.get(entry, ())):
            self._put(identity, entry, owner)
            self.adopted.add(identity)

    def _put(self, identity: str, entry: SubscriptionEntry, owner: AgentKey | None) -> None:
        self._entries[identity] = entry
        self._told = changed(self._told, identity, entry)
        if entry.kind is not SubscriptionKind.OPAQUE:
            self._known.setdefault(entry, set()).add(identity)
        if owner is not None:
            self.owned[identity] = owner

    def remove(self, identity: str) -> None:
        """Raises ValueError, as AutoGen does, if there is none with that id."""
        check("id", identity, str, "the id of the subscription")
        entry = self._entries.pop(identity, None)
        if entry is None:
            raise ValueError("Subscription does not exist")
        self._told = changed(self._told, identity, None)
        self.owned.pop(identity, None)
        self.adopted.discard(identity)
        if self._opaque.pop(identity, None) is None:
            self._known[entry].remove(identity)
            if not self._known[entry]:
                del self._known[entry]

    def entries(self) -> Mapping[str, SubscriptionEntry]:
        """Their form in the record, by id. The mapping returned before is not changed."""
        return self._told

    def match(self, topic: TopicId) -> list[AgentKey]:
        """The agents that custom subscriptions send a topic to, each once.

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
                logger.exception("subscription %s could not be evaluated for topic %s", identity, topic)
        return list(found)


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
