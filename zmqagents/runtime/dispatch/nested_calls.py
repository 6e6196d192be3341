"""Tells whether the retry of a handler that was cut off would have a second effect at another persisted agent.

A nested call without an id gets a new one in each run, so its callee can't recognize the repeat. A callee that says
``@idempotent``, or that has no stored state, is left out: most of those read, or ask a model.

*Rejected:* deriving the ids from the handler's own, as in a step. A retry would then get stored responses that are
outdated, or skip a call that the first run has undone in ``finally``.
"""

from __future__ import annotations

from typing import Any

from zmqagents.protocol.members.directory import Directory
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import IN_MEMORY
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.placement import idempotent_messages
from zmqagents.runtime.context import RunningHandler
from zmqagents.runtime.serialization.registry import PayloadRegistry


class NestedCalls:
    """Judges the calls in ``RunningHandler.unnamed_calls``."""

    def __init__(self, directory: Directory, catalog: Catalog, payloads: PayloadRegistry) -> None:
        self._directory = directory
        self._catalog = catalog
        self._payloads = payloads

    def would_repeat(self, handler: RunningHandler) -> bool:
        """Return whether another run of the handler would apply one of its calls again."""
        calls = handler.unnamed_calls or ()
        return any(key != handler.key and self._has_effect(key, message_class) for key, message_class in calls)

    def _has_effect(self, key: AgentKey, message_class: type[Any]) -> bool:
        activation = self._catalog.states.get(key)
        if activation is not None:  # no record describes an instance, or what a factory without a class has returned
            agent_class: Any = type(activation.agent)
            return message_class not in idempotent_messages(agent_class)
        type_name = self._payloads.name_of(message_class)
        hosts = self._directory.claimants(agent_type_of(key)).values()
        return any(host.store not in ("", IN_MEMORY) and type_name not in host.idempotent for host in hosts)
