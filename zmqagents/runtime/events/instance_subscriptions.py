"""The subscription that belongs to a registered instance, and that ``forget`` releases with it.

AutoGen's ``register_instance`` subscribes the instance's type to the topic type that equals its key. It doesn't return
that subscription, so the application can't remove it.

A program may also add such a subscription itself. After ``forget``, it may then remove it, or rely on it for the next
instance with that id. Both work, since the latest released subscriptions are remembered.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container
from contextlib import suppress

from autogen_core import Subscription, TypeSubscription

from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.events.subscriptions import Subscriptions

MAX_RELEASED = 10_000  # beyond that, the oldest are forgotten


class InstanceSubscriptions:
    """Knows which of this process's subscriptions belong to its ``instances``."""

    def __init__(self, subscriptions: Subscriptions, instances: Container[AgentKey]) -> None:
        self._subscriptions = subscriptions
        self._instances = instances
        self._own: dict[AgentKey, Subscription] = {}
        self._inherited: set[AgentKey] = set()
        """The instances that have the subscription of a forgotten one with their id."""
        self._released: OrderedDict[AgentKey, Subscription] = OrderedDict()

    def added(self, subscription: Subscription) -> None:
        """Note a new subscription, if it belongs to an instance."""
        key = self._instance_of(subscription)
        if key is not None:
            self._own[key] = subscription

    def is_for_instance(self, subscription: Subscription) -> bool:
        """Return whether the subscription belongs to an instance."""
        return self._instance_of(subscription) is not None

    def release(self, key: AgentKey) -> None:
        """Remove the instance's subscription, if it has one."""
        self._inherited.discard(key)
        subscription = self._own.pop(key, None)
        if subscription is None or subscription.id not in self._subscriptions.entries():
            return
        self._subscriptions.remove(subscription.id)
        self._released[key] = subscription
        if len(self._released) > MAX_RELEASED:
            self._released.popitem(last=False)

    def inherit(self, key: AgentKey) -> None:
        """Give a new instance the subscription of the forgotten one with its id, if there was one."""
        released = self._released.pop(key, None)
        if released is not None:
            with suppress(ValueError):  # the application has added an equal one meanwhile
                self._subscriptions.add(released)
                self._own[key] = released
        if key in self._own:  # also if ``forget`` is still deleting the state, and has not released it yet
            self._inherited.add(key)

    def make_way_for(self, subscription: Subscription) -> None:
        """Release an inherited subscription that equals this new one, which would otherwise be refused."""
        key = self._instance_of(subscription)
        if key is not None and key in self._inherited:
            self.release(key)

    def discard_released(self, identity: str) -> bool:
        """Make sure that no instance inherits a released subscription. Returns whether there is one with this id."""
        for key, subscription in reversed(self._released.items()):
            if subscription.id == identity:
                del self._released[key]
                return True
        return False

    def _instance_of(self, subscription: Subscription) -> AgentKey | None:
        if type(subscription) is not TypeSubscription:  # a DefaultSubscription is meant for all agents of its type
            return None
        key = f"{subscription.agent_type}/{subscription.topic_type}"
        if key not in self._instances:
            return None
        return key
