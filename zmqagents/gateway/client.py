"""What a worker has registered. It outlives the worker's connection for a while."""

from __future__ import annotations

import asyncio
from functools import cache
from typing import TypeAlias

from autogen_core import AgentId, TypePrefixSubscription, TypeSubscription

from zmqagents._text import check_text
from zmqagents.gateway.access import SubscriptionWithoutUsers
from zmqagents.gateway.worker import GrpcWorker, WorkerAgent
from zmqagents.runtime.api.agents import placement

MAX_REGISTERED = 10_000  # types, and subscriptions; a record of the cluster holds 40,000

WorkerSubscription: TypeAlias = TypeSubscription | TypePrefixSubscription


class GatewayClient:
    """The worker with one client-id, connected or not."""

    def __init__(self, identity: str, now_s: float) -> None:
        self.identity = identity
        self.disconnected_s = now_s
        self.types: dict[str, None] = {}
        self.subscriptions: dict[str, WorkerSubscription] = {}
        self.worker: GrpcWorker | None = None
        """The connected worker, or None while it is disconnected."""
        self.turn = asyncio.Lock()
        """The lock that a connection holds for as long as it lasts."""
        self.changing = asyncio.Lock()
        """The lock on registrations. While the worker connects, they wait until its member has joined."""

    async def enter(self, worker: GrpcWorker) -> None:
        """Restore earlier registrations on a newly connected worker's member. The caller holds ``changing``."""
        self.worker = worker
        for agent_type in self.types:
            await _host(worker, agent_type)
        for subscription in self.subscriptions.values():
            if self._first_equal(subscription) is subscription:
                await self._announce(worker, subscription)

    async def add_type(self, agent_type: str) -> None:
        """Host the type. Idempotent, for reconnections. Raises ValueError if the name is invalid."""
        async with self.changing:
            if agent_type in self.types:
                return
            _check_count(len(self.types), "agent types")
            check_text("the agent type", AgentId(agent_type, "any").type)
            if self.worker is not None:
                await _host(self.worker, agent_type)
            self.types[agent_type] = None

    async def add_subscription(self, subscription: WorkerSubscription) -> None:
        """Subscribe. Idempotent, also with another id. Raises ValueError if it is invalid."""
        async with self.changing:
            if subscription.id in self.subscriptions:
                return
            _check_count(len(self.subscriptions), "subscriptions")
            if self.worker is not None and self._first_equal(subscription) is None:
                await self._announce(self.worker, subscription)
            self.subscriptions[subscription.id] = subscription

    async def remove_subscription(self, identity: str) -> None:
        """Remove a subscription. Raises ValueError if there is none with that id."""
        async with self.changing:
            subscription = self.subscriptions.get(identity)
            if subscription is None:
                raise ValueError("Subscription does not exist")
            is_announced = self._first_equal(subscription) is subscription
            del self.subscriptions[identity]
            if self.worker is not None and is_announced:
                await self.worker.runtime.remove_subscription(identity)
                equal = self._first_equal(subscription)
                if equal is not None:
                    await self._announce(self.worker, equal)

    async def _announce(self, worker: GrpcWorker, subscription: WorkerSubscription) -> None:
        """Add the subscription to the worker's member. Without a login, it sends no user's events to other hosts."""
        agent_type = subscription.agent_type
        if worker.has_login or (agent_type in self.types and not worker.runtime.is_hosted_elsewhere(agent_type)):
            await worker.runtime.add_subscription(subscription)
        else:
            await worker.runtime.add_subscription(SubscriptionWithoutUsers(subscription))

    def _first_equal(self, subscription: WorkerSubscription) -> WorkerSubscription | None:
        """Return the first of equal subscriptions, which is the one announced to the cluster."""
        return next((other for other in self.subscriptions.values() if other == subscription), None)


def _check_count(count: int, what: str) -> None:
    if count >= MAX_REGISTERED:
        raise ValueError(f"this worker has reached its limit of {count:,} {what}")


async def _host(worker: GrpcWorker, agent_type: str) -> None:
    agent_class = _placed_by(worker.runtime.policy_of(agent_type))
    await worker.runtime.register_factory(agent_type, lambda: agent_class(worker), expected_class=agent_class)


@cache
def _placed_by(policy: str) -> type[WorkerAgent]:
    """Return a proxy class with that placement policy, because a policy applies to a whole class."""
    return placement(policy)(type(WorkerAgent.__name__, (WorkerAgent,), {}))
