"""A worker's registrations are published once, even if repeated, and outlive its connection."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from autogen_core import Subscription, TypeSubscription

from zmqagents.gateway import client as client_module
from zmqagents.gateway.client import GatewayClient
from zmqagents.gateway.worker import GrpcWorker


class FakeRuntime:
    """Keeps what is registered, and refuses what a runtime refuses."""

    def __init__(self) -> None:
        self.types: list[str] = []
        self.subscriptions: dict[str, Subscription] = {}

    def policy_of(self, agent_type: str) -> str:
        return "by_key"

    async def register_factory(self, agent_type: str, factory: Any, expected_class: type[Any]) -> None:
        assert agent_type not in self.types
        self.types.append(agent_type)

    async def add_subscription(self, subscription: Subscription) -> None:
        assert subscription not in self.subscriptions.values()
        self.subscriptions[subscription.id] = subscription

    async def remove_subscription(self, identity: str) -> None:
        del self.subscriptions[identity]


def connected() -> tuple[FakeRuntime, GrpcWorker]:
    runtime = FakeRuntime()
    return runtime, cast("GrpcWorker", SimpleNamespace(runtime=runtime, has_login=True))


def news(identity: str) -> TypeSubscription:
    return TypeSubscription("news", "reader", id=identity)


async def test_registrations_are_replayed_to_each_new_member_of_a_client() -> None:
    client = GatewayClient("one", 0.0)
    await client.add_type("reader")
    await client.add_subscription(news("a"))
    for _ in range(2):
        runtime, worker = connected()
        await client.enter(worker)
        assert (runtime.types, list(runtime.subscriptions)) == (["reader"], ["a"])


async def test_equal_subscriptions_hold_until_the_last_is_removed() -> None:
    client = GatewayClient("one", 0.0)
    runtime, worker = connected()
    await client.enter(worker)
    for identity in ("a", "b", "a"):
        await client.add_subscription(news(identity))
    assert list(runtime.subscriptions) == ["a"]
    await client.remove_subscription("a")
    assert list(runtime.subscriptions) == ["b"]
    await client.remove_subscription("b")
    assert not runtime.subscriptions
    with pytest.raises(ValueError, match="does not exist"):
        await client.remove_subscription("b")


async def test_registrations_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "MAX_REGISTERED", 2)
    client = GatewayClient("one", 0.0)
    for name in ("a", "b", "a"):
        await client.add_type(name)
    with pytest.raises(ValueError, match="has reached its limit of 2 agent types"):
        await client.add_type("c")
