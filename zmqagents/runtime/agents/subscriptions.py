"""The subscriptions of this process, and their form in its record (SPEC.md sections 6.1 and 8.5).

AutoGen's own two kinds, by topic type and by its prefix, are published as data. Any other class, including subclasses
of those, is published as "ask me", and evaluated here.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from autogen_core import DefaultSubscription, Subscription, TopicId, TypePrefixSubscription, TypeSubscription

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
        self._known: dict[SubscriptionEntry, str] = {}
        self._opaque: dict[str, Subscription] = {}

    def add(self, subscription: Subscription) -> None:
        """Raises ValueError, as AutoGen does, if an equal one exists."""
        check_subscription(subscription)
        identity = check_text("the subscription id", subscription.id)
        entry = _entry(subscription)
        opaque = entry.kind is SubscriptionKind.OPAQUE
        if identity in self._entries or (
            any(known == subscription for known in self._opaque.values()) if opaque else entry in self._known
        ):
            raise ValueError("Subscription already exists")
        self._entries[identity] = entry
        self._told = changed(self._told, identity, entry)
        if opaque:
            self._opaque[identity] = subscription
        else:
            self._known[entry] = identity

    def remove(self, identity: str) -> None:
        """Raises ValueError, as AutoGen does, if there is none with that id."""
        check("id", identity, str, "the id of the subscription")
        entry = self._entries.pop(identity, None)
        if entry is None:
            raise ValueError("Subscription does not exist")
        self._told = changed(self._told, identity, None)
        if self._opaque.pop(identity, None) is None:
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
            except Exception:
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
