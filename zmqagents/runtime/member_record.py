"""Keeps this process's member record up to date with what it hosts, subscribes to and can read."""

from __future__ import annotations

from typing import NamedTuple

from msgspec.structs import replace

from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import REACHES_STORE, STORES_EVENTS, WITHDRAWN, HostedType, Record
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.placement import hosted_type
from zmqagents.runtime.events.subscriptions import Subscriptions
from zmqagents.runtime.serialization.registry import PayloadRegistry


class StoreAccess(NamedTuple):
    """What ``durable/withdrawal.py`` has decided."""

    is_reachable: bool = True
    is_withdrawn: bool = False
    withdrawn_types: frozenset[str] = frozenset()
    standby_types: frozenset[str] = frozenset()
    """Types for which a weight of 0 is raised to 1, so that this host outranks the withdrawn ones."""

    def adjust(self, agent_type: str, hosted: HostedType) -> HostedType:
        """With the weight to announce."""
        if agent_type in self.withdrawn_types:
            return replace(hosted, weight=0)
        return replace(hosted, weight=hosted.weight or 1) if agent_type in self.standby_types else hosted


def has_withdrawn(record: Record, agent: AgentKey) -> bool:
    """Whether the node has lost the store, and left the agent's durable work to other hosts."""
    return WITHDRAWN + agent_type_of(agent) in record.features and agent not in record.pinned


class MemberRecord:
    """Registrations come in bursts, so the record is rebuilt only before the next message or flush."""

    def __init__(
        self,
        config: RuntimeConfig,
        driver: Driver,
        catalog: Catalog,
        subscriptions: Subscriptions,
        payloads: PayloadRegistry,
    ) -> None:
        self._config = config
        self._driver = driver
        self._catalog = catalog
        self._subscriptions = subscriptions
        self._payloads = payloads
        self._is_stale = True
        self.store_access = StoreAccess()

    def set_store_access(self, access: StoreAccess) -> None:
        """Publish it, if it has changed."""
        if access != self.store_access:
            self.store_access = access
            self.invalidate()

    def _features(self) -> frozenset[str]:
        states, access = self._catalog.states, self.store_access
        own = self._driver.node.record.features
        features = {name for name in own if not name.startswith((REACHES_STORE, STORES_EVENTS, WITHDRAWN))}
        if states.has_store and not self._config.guest:
            features.update(WITHDRAWN + agent_type for agent_type in access.withdrawn_types)
            if access.is_reachable:
                features.add(REACHES_STORE + states.store_identity)
            if states.has_records and not access.is_withdrawn:
                features.add(STORES_EVENTS + states.store_identity)
        return frozenset(features)

    def invalidate(self) -> None:
        """A registration has changed: publish that with the next flush."""
        self._is_stale = self._driver.record_stale = True
        self._driver.schedule_flush()

    def refresh(self) -> None:
        """Publish the record again if it is out of date."""
        if not self._is_stale:
            return
        self._is_stale = False
        node, states = self._driver.node, self._catalog.states
        store = states.store_identity
        node.publish_record(
            replace(
                node.record,
                types={
                    agent_type: self.store_access.adjust(
                        agent_type, hosted_type(self._config, agent_type, cls, self._payloads.name_of, store)
                    )
                    for agent_type, cls in self._catalog.factories.classes.items()
                },
                features=self._features(),
                pinned=frozenset(self._catalog.pinned),
                subscriptions=self._subscriptions.entries(),
                readable=self._payloads.readable(),
            )
        )
