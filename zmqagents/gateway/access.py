"""Keeps the workers of a gateway without a login away from users' keys, in both directions."""

from __future__ import annotations

from autogen_core import AgentId, Subscription, TopicId

from zmqagents.gateway.settings import TOKEN_VARIABLE
from zmqagents.runtime.api.users import is_user_key


def refuse_users(*ids: AgentId | TopicId | None) -> None:
    """Raise PermissionError if one of these agents or topics is a user's."""
    keys = (one.source if isinstance(one, TopicId) else one.key for one in ids if one is not None)
    if any(map(is_user_key, keys)):
        raise PermissionError(
            "a gateway without a login can't reach a user's keys, which start with 32 hexadecimal digits and a dot: set"
            f" {TOKEN_VARIABLE} instead of --no-login"
        )


class SubscriptionWithoutUsers(Subscription):
    """A subscription that ignores users' topics, for events that would not pass the gateway.

    Every publisher has to ask the owner of a custom subscription. So a type that only the worker hosts has the plain
    subscription, and its proxies refuse users' events.
    """

    def __init__(self, subscription: Subscription) -> None:
        self._subscription = subscription

    @property
    def id(self) -> str:
        """The id of the worker's subscription."""
        return self._subscription.id

    def is_match(self, topic_id: TopicId) -> bool:
        """Return whether the worker's subscription matches, and the topic is no user's."""
        return self._subscription.is_match(topic_id) and not is_user_key(topic_id.source)

    def map_to_agent(self, topic_id: TopicId) -> AgentId:
        """Return the recipient under the worker's subscription."""
        return self._subscription.map_to_agent(topic_id)
