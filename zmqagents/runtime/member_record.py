"""Keeps this process's member record up to date with what it hosts, subscribes to and can read."""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.config import RuntimeConfig
from zmqagents.driver import Driver
from zmqagents.protocol.wire.records import STORES_EVENTS
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.placement import hosted_type
from zmqagents.runtime.events.subscriptions import Subscriptions
from zmqagents.runtime.serialization.registry import PayloadRegistry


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
        stores_events = states.has_records and not self._config.guest
        node.publish_record(
            replace(
                node.record,
                types={
                    agent_type: hosted_type(self._config, agent_type, cls, self._payloads.name_of, store)
                    for agent_type, cls in self._catalog.factories.classes.items()
                },
                features=node.record.features.union([STORES_EVENTS + store] * stores_events),
                pinned=frozenset(self._catalog.pinned),
                subscriptions=self._subscriptions.entries(),
                readable=self._payloads.readable(),
            )
        )
