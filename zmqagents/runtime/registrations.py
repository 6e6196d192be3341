"""Adds and removes what a process announces: its agent types, registered instances and subscriptions.

They share the member record, whose size is limited. A registration that doesn't fit raises, since nothing would reach
it. The exception is an instance that its messages find anyway; see ``MemberRecord.is_reached_unannounced``.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Iterable, Sequence

from autogen_core import Agent, AgentId, Subscription

from zmqagents._text import check_text, without_uuids
from zmqagents.errors import RuntimeNotStartedError, StateError, UnsupportedError
from zmqagents.protocol.members.placement import Policy
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import SubscriptionEntry, SubscriptionKind
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.closing import is_in_close
from zmqagents.runtime.activations.factories import Factory
from zmqagents.runtime.activations.persistence import snapshot_interval_s
from zmqagents.runtime.activations.placement import hosted_type
from zmqagents.runtime.cluster.duplicate_hosts import claim_of
from zmqagents.runtime.cluster.presence import MemberRecord, record_is_full
from zmqagents.runtime.cluster.process import claiming
from zmqagents.runtime.context import running_handler
from zmqagents.runtime.durable.hosts.absent_types import FEW_SUBSCRIPTIONS
from zmqagents.runtime.events.subscriptions import Subscriptions, size_of
from zmqagents.runtime.identities import agent_key
from zmqagents.runtime.lifecycle import Lifecycle
from zmqagents.runtime.limits.concurrency import TypeLimits, warn_if_immovable
from zmqagents.runtime.serialization.exceptions import AgentNotFound
from zmqagents.runtime.wiring import Registry, Services

BYTES_BESIDE_NAME = 128  # more than the record holds beside the name of a type, a message class or an instance


class Registrations:
    """Changes the ``Registry``, and keeps the record of a started runtime up to date."""

    def __init__(self, lifecycle: Lifecycle, registry: Registry) -> None:
        self._lifecycle = lifecycle
        self._registry = registry
        self._catalog = registry.catalog
        self._subscriptions = registry.subscriptions
        self._instance_subscriptions = registry.instance_subscriptions
        self._teams = Teams(registry.catalog, registry.subscriptions)
        self._temporary_types: set[str] = set()
        """The types that handlers have registered. They end with this process, and so do their subscriptions."""

    # -- agent types and instances -----------------------------------------------------------------------------

    def add_factory(self, agent_type: str, factory: Factory, expected_class: type[Agent] | None) -> None:
        """Host an agent type. Raises as ``ZmqAgentRuntime.register_factory`` says."""
        config = self._lifecycle.config
        payloads = self._registry.payloads
        # Validate now: later there is no caller to raise to.
        hosted = hosted_type(config, agent_type, expected_class, payloads.name_of)
        size_bytes = _size_of([agent_type, *hosted.idempotent])
        if hosted.release is not None:
            size_bytes += _size_of(hosted.release.messages)
        self._require_capacity(size_bytes, f"agent type {agent_type!r}")
        keyed = Policy(hosted.policy).keyed
        if expected_class is not None:
            self._registry.declarations.check(agent_type, expected_class, is_keyed=keyed)
        with self._lifecycle.claiming_type(agent_type, expected_class):
            if expected_class is not None:
                payloads.add_handler_class(expected_class)
            else:
                payloads.add_factory(factory)
            limits = TypeLimits(config, agent_type, expected_class)
            self._catalog.add_factory(agent_type, factory, expected_class, keyed=keyed)
        if limits.concurrency.movable:
            warn_if_immovable(config, agent_type, expected_class, is_keyed=keyed)
        if limits:
            self._registry.limits[agent_type] = limits
        if (record := self._record()) is not None:
            record.type_changed(agent_type, size_bytes)
        self._type_registered(agent_type)

    def _type_registered(self, agent_type: str) -> None:
        running = self._lifecycle.running
        if running is None or running.stored_subscriptions is None or without_uuids(agent_type) != agent_type:
            return
        if self._calling_agent() is not None:
            self._temporary_types.add(agent_type)
        running.stored_subscriptions.type_registered()

    def add_team(self, team: object, agents: Sequence[AgentKey]) -> None:
        """Track the agents of an AgentChat team, and unregister the teams that were garbage-collected."""
        running = self._lifecycle.running
        self._teams.add(team, agents)
        record = self._record()
        has_removed = self._teams.remove_collected(None if running is None else running.node)
        if has_removed and record is not None:
            record.invalidate()

    async def add_instance(self, agent: Agent, identity: AgentId) -> None:
        """Register an instance. Raises as ``ZmqAgentRuntime.register_agent_instance`` says."""
        config = self._lifecycle.config
        running = self._lifecycle.running
        key = check_text("the agent id", agent_key(identity))
        size_bytes = _size_of([key, key])  # the second is for a subscription that it inherits
        has_capacity = self._has_capacity(size_bytes)
        if not has_capacity and running is not None and not running.record.is_reached_unannounced(key):
            raise record_is_full(f"the instance {key!r:.100}")
        self._registry.declarations.check(identity.type, agent.__class__, is_keyed=True)
        claim = claim_of(identity.type, agent.__class__, key)
        with claiming(self._lifecycle, claim):
            self._registry.payloads.add_handler_class(agent.__class__)
            limits = TypeLimits(config, identity.type, agent.__class__)
            is_first_of_type = not self._catalog.factories.hosts(identity.type)
            await self._catalog.add_instance(agent, identity)
        if is_first_of_type:
            self._type_registered(identity.type)
        if limits:
            self._registry.limits[identity.type] = limits
        if has_capacity:
            self._instance_subscriptions.inherit(key)
            if (record := self._record()) is not None:
                record.instance_changed(key, size_bytes)
        elif running is not None:
            running.record.leave_out(key)
        await self._lifecycle.types_changed(claim)

    # -- subscriptions -----------------------------------------------------------------------------------------

    async def add_subscription(self, subscription: Subscription) -> None:
        """Add a subscription. Raises as ``ZmqAgentRuntime.add_subscription`` says."""
        self._instance_subscriptions.make_way_for(subscription)
        running = self._lifecycle.running
        owner = self._calling_agent()
        try:
            entry = self._subscriptions.check(subscription)  # first, since AutoGen repeats one, and expects ValueError
        except ValueError:
            if running is not None and owner is not None:
                await self._share(running, owner, subscription)
            raise
        size_bytes = size_of(subscription.id, entry)
        self._require_capacity(size_bytes, "a subscription")
        must_outlast = owner is not None and self._must_outlast_process(owner, subscription, entry)
        is_stored = must_outlast and self._can_store(subscription, entry)
        self._subscriptions.add(subscription, owner)
        self._instance_subscriptions.added(subscription)
        if running is not None:
            running.record.entries_changed(size_bytes)
        if running is not None and owner is not None:
            running.subscriptions.poll()
            if is_stored:
                await self._store(running, owner, subscription.id, entry)

    def _calling_agent(self) -> AgentKey | None:
        """Return the agent whose handler, factory or ``load_state`` is the caller, if it is one of this runtime."""
        running = self._lifecycle.running
        if running is None:
            return None
        handler = running_handler()
        is_own_handler = handler is not None and handler.chains is running.node.agents.chains
        activating = self._catalog.activating_agent()
        # Without a handler, an agent's activation owns only what is stored for it.
        if activating is not None and (is_own_handler or self._is_persisted(activating)):
            return activating
        return handler.key if handler is not None and is_own_handler else None

    def _is_persisted(self, key: AgentKey) -> bool:
        """Return whether the agent is persisted, and has neither left this process nor been forgotten."""
        catalog = self._catalog
        if catalog.states.get(key) is not None:
            return True
        cls = catalog.class_of(key)
        if cls is None or catalog.activating_agent() != key or agent_type_of(key) in catalog.factories.stateless:
            return False
        return catalog.states.is_open and snapshot_interval_s(cls) is not None

    def _must_outlast_process(self, owner: AgentKey, subscription: Subscription, entry: SubscriptionEntry) -> bool:
        """Return whether a persisted agent adds the subscription, and not as part of a registration."""
        # The types of an AgentChat team have a UUID in their names, and never come back.
        is_team = bool(entry.agent_type) and without_uuids(entry.agent_type) != entry.agent_type
        if is_team or entry.agent_type in self._temporary_types:
            return False
        return self._is_persisted(owner) and not self._instance_subscriptions.is_for_instance(subscription)

    def _can_store(self, subscription: Subscription, entry: SubscriptionEntry) -> bool:
        """Return whether the subscription can be stored. If not, raise in a handler, which no restart repeats."""
        is_custom = entry.kind is SubscriptionKind.OPAQUE
        if not is_custom and self._catalog.states.has_records:
            return True
        if self._catalog.activating_agent() is not None:
            return False
        # Neither is a ValueError, which programs ignore as the sign of an equal subscription.
        if is_custom:
            raise UnsupportedError(
                f"a persisted agent's handler can't add a {type(subscription).__name__}, which would be lost in a"
                " restart: add it in setup, or use TypeSubscription or TypePrefixSubscription"
            )
        raise StateError(
            "a persisted agent's handler can't add a subscription, which would be lost in a restart: give the store the"
            " methods of RecordStore, or add the subscription in setup"
        )

    async def _store(self, running: Services, owner: AgentKey, identity: str, entry: SubscriptionEntry) -> None:
        records = running.durable.records
        if running.stored_subscriptions is None or records is None:
            return
        handler = running_handler()
        if handler is not None and handler.published_tokens is not None:  # a job's replay adds it again
            self._subscriptions.adopted.add(identity)
        await running.stored_subscriptions.add(owner, identity, entry)
        # While a type has no host, publishers read its subscriptions from another record, which is usually written a
        # moment later. A large one is left to that, since each write is of the whole.
        if len(self._subscriptions.entries()) <= FEW_SUBSCRIPTIONS:
            running.record.refresh()
            await records.upkeep.save()

    async def _share(self, running: Services, owner: AgentKey, subscription: Subscription) -> None:
        """Store another agent's equal subscription for ``owner`` too, which relies on it from now on."""
        if running.stored_subscriptions is None:
            return
        for identity, entry in self._subscriptions.owned_equal_to(subscription).items():
            if self._must_outlast_process(owner, subscription, entry):
                await running.stored_subscriptions.share(owner, identity, entry)

    async def remove_subscription(self, identity: str) -> None:
        """Remove a subscription that this process, or a handler in any process, has added. Raises ValueError."""
        running = self._lifecycle.joined
        is_here = identity in self._subscriptions.entries()
        if not is_here and self._instance_subscriptions.discard_released(identity):
            return
        is_closing = self._lifecycle.closed or is_in_close()
        if running is None and identity in self._subscriptions.stored and not is_closing:
            raise RuntimeNotStartedError("the subscription is stored with its agent: call runtime.start() first")
        # A subscription that a handler has added moves with its agent, so one that is unknown here may be elsewhere.
        may_migrate = identity in self._subscriptions.owned or not is_here
        if running is None or not may_migrate or not await running.subscriptions.remove(identity):
            if is_in_close() and identity not in self._subscriptions.entries():
                return  # the deletion or the rollback that has dropped the instance has ended it already
            self._subscriptions.remove(identity)
        if (record := self._record()) is not None:
            record.entries_changed()

    # -- the record, and its capacity --------------------------------------------------------------------------

    def _record(self) -> MemberRecord | None:
        """Return the record of a started runtime. Raises ForkedProcessError."""
        self._lifecycle.check_process()
        running = self._lifecycle.running
        return None if running is None else running.record

    def _require_capacity(self, size_bytes: int, what: str) -> None:
        if not self._has_capacity(size_bytes):
            raise record_is_full(what)

    def _has_capacity(self, size_bytes: int) -> bool:
        """Return whether the record can grow by so much. Before the start it can, since ``start`` checks it whole."""
        self._lifecycle.check_process()
        running = self._lifecycle.running
        if running is None or running.record.has_capacity(size_bytes):
            return True
        if self._teams.remove_collected(running.node):  # that would otherwise wait for a new team to fit
            running.record.invalidate()
        return running.record.has_capacity(size_bytes)

    # -- forgetting --------------------------------------------------------------------------------------------

    async def forget(self, running: Services, key: AgentKey) -> None:
        """Delete an agent with all that is stored for it, wherever it lives. Raises AgentNotFound.

        Forgetting a type's last instance leaves no process to ask. A repeat must still succeed, and may overlap with
        the first call, so each step checks for that.
        """
        try:
            if await self._forget_at_host(running, key):
                return
        except AgentNotFound:
            if not self._has_no_instance_left(running, key):
                raise
        if running.durable.stored is not None:
            await running.durable.stored.forget_unhosted(key)
        await self._catalog.operate(Operation.FORGET, key)

    async def _forget_at_host(self, running: Services, key: AgentKey) -> bool:
        """Have the agent's host delete its jobs, and then its state. Returns False if there is none left to ask."""
        if self._has_no_instance_left(running, key):
            return False
        has_state_left = await running.durable.forget(key)
        if not has_state_left:
            return True
        if self._has_no_instance_left(running, key):
            return False
        await running.agent_operations.delete(key)
        return True

    def _has_no_instance_left(self, running: Services, key: AgentKey) -> bool:
        """Return whether the agent's type has no host because its instances were forgotten, and not lost."""
        agent_type = agent_type_of(key)
        factories = self._catalog.factories
        if key in self._catalog.registered_instances or agent_type in factories.classes:
            return False
        if not factories.hosts(agent_type) and key not in running.forgotten_instances:
            return False
        running.record.refresh()
        return not running.view.is_hosted(agent_type)


def _size_of(names: Iterable[str]) -> int:
    return sum(len(name.encode()) + BYTES_BESIDE_NAME for name in names)


class Teams:
    """Unregisters the agent types of AgentChat teams that were garbage-collected.

    Each team registers types and subscriptions of its own, and AutoGen has no way to remove them. A server that creates
    a team per visitor would hold every conversation, and publish an ever larger record. They are removed when the next
    team starts, not in the finalizer, which may run in any thread.
    """

    def __init__(self, catalog: Catalog, subscriptions: Subscriptions) -> None:
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._dropped: deque[Sequence[AgentKey]] = deque()

    def add(self, team: object, agents: Sequence[AgentKey]) -> None:
        """Track a new team's agents."""
        weakref.finalize(team, self._dropped.append, agents)

    def remove_collected(self, node: Node | None) -> bool:
        """Unregister the collected teams, and return whether there were any. ``node`` is None before a start."""
        unused: list[AgentKey] = []
        for _ in range(len(self._dropped)):
            keys = self._dropped.popleft()
            residents = () if node is None else map(node.agents.activations.get, keys)
            is_running = any(resident is not None and resident.running for resident in residents)
            if is_running:  # a run outlasts its team object if the caller has abandoned it
                self._dropped.append(keys)
            else:
                unused += keys
        if unused:
            self._remove(unused, node)
        return bool(unused)

    def _remove(self, agents: Sequence[AgentKey], node: Node | None) -> None:
        types = set(map(agent_type_of, agents))
        for identity, entry in self._subscriptions.entries().items():
            if entry.agent_type in types:
                self._subscriptions.remove(identity)
        for key in agents:
            if node is not None:
                node.agents.retire(key)
            self._catalog.remove(key)
            self._catalog.factories.remove(agent_type_of(key))
