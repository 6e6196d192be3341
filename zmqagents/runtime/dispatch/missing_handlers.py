"""Refuses a message whose agent has no handler for it here, but has one in another process (SPEC.md section 8.10).

AutoGen ignores a message without a handler, and a call returns None. That is right if the application has no such
handler. During a deploy it would be a silent loss, since the new workers have one. The protocol migrates the agent
there if it can (``protocol/agents/migration.py``), so this concerns the agents that have to stay.

A host announces the classes that each of its types handles. It announces none for a registered instance, or for a
factory without ``expected_class``, so it is asked. Such a factory may return any class, and is asked about the class
that the agent has here. *Rejected:* announcing those too, since a process may have thousands of types with an instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from autogen_core import Agent
from autogen_core.exceptions import UndeliverableException

from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId, agent_type_of
from zmqagents.runtime.activations.catalog import Catalog
from zmqagents.runtime.activations.placement import app_version_of, handled_classes
from zmqagents.runtime.dispatch.delivery import Delivery, UnhandledError
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.serialization.exceptions import A_PEER, mark_unavailable
from zmqagents.runtime.serialization.names import loaded_by_key
from zmqagents.runtime.serialization.registry import PayloadRegistry

ASK_S = 5.0  # a host that is busy for longer counts as having no handler, for this message
MAX_CACHED = 10_000


class Question(NamedTuple):
    """The argument of HAS_HANDLER."""

    agent: AgentKey
    agent_class: str
    """The agent's class in the process that asks, as ``module:qualname``."""
    type_name: str


HAS_HANDLER = OperationSpec[Question, bool](Operation.HAS_HANDLER, Question, bool, background=True)


class MissingHandlers:
    """Both ends of HAS_HANDLER. ``operations`` is a function, because that object needs the dispatcher."""

    def __init__(
        self, node: Node, catalog: Catalog, payloads: PayloadRegistry, operations: Callable[[], Operations]
    ) -> None:
        self._node = node
        self._catalog = catalog
        self._payloads = payloads
        self._operations = operations
        self.types = node.directory.may_differ
        """The agent types whose messages need ``check``."""
        self._classes: dict[str, type[Agent]] = {}
        """A class that each factory without ``expected_class`` has returned."""
        self._responses: dict[tuple[NodeId, str, type[Agent], str], bool] = {}
        self._asking = asyncio.Lock()  # a burst of events asks once

    def handlers(self) -> list[Handler]:
        """Return the handler of HAS_HANDLER."""
        return [HAS_HANDLER.served_by(self._has_handler)]

    async def check(self, key: AgentKey, delivery: Delivery) -> None:
        """Refuse a message that only another process can handle. This never suspends if the agent has a handler.

        Raises UndeliverableException for a call, and UnhandledError for an event, a job or a reminder.
        """
        if agent_type_of(key) not in self.types:
            return
        # The instance's class counts, and not the announcement: a factory may have returned a subclass.
        cls = self._catalog.class_of(key) or self._likely_class(agent_type_of(key))
        if cls is None:
            return
        handled = handled_classes(cls)
        if handled is None or type(delivery.message) in handled:
            return
        type_name = self._payloads.name_of_message(delivery.message)
        if type_name in map(self._payloads.name_of, handled):  # a namesake, which other hosts would announce too
            return
        host = await self._capable_host(key, cls, type_name)
        if host is not None:
            raise self._refusal(delivery, agent_type_of(key), type_name, host)

    def _refusal(self, delivery: Delivery, agent_type: str, type_name: str, host: NodeId) -> Exception:
        label = self._node.label
        text = (
            f"{agent_type!r} has no handler for {type_name!r:.100} in {label(self._node.node_id)}, and the agent can't"
            f" migrate to {label(host)}, which has one. Send that class once the deploy has finished"
        )
        if delivery.is_stored or not delivery.context.is_rpc:
            return UnhandledError(text)
        error = UndeliverableException(text)
        vars(error)["executed"] = False
        return mark_unavailable(error, A_PEER)  # a job that has made the call waits, and uses no attempt

    def _likely_class(self, agent_type: str) -> type[Agent] | None:
        """Return the class of another agent of the type, for one that is not constructed yet."""
        if agent_type not in self._classes:
            for key, agent in self._catalog.instances.items():
                if agent_type_of(key) == agent_type:
                    self._classes[agent_type] = type(agent)
                    break
        return self._classes.get(agent_type)

    async def _capable_host(self, key: AgentKey, cls: type[Agent], type_name: str) -> NodeId | None:
        """Return another process in which this agent would have a handler for the class."""
        directory = self._node.directory
        if key in self._catalog.registered_instances:  # the type's other agents may have another class for good
            app_versions = dict.fromkeys(directory.instance_hosts(key))
        else:
            app_versions = {host: hosted.release for host, hosted in directory.claimants(agent_type_of(key)).items()}
        app_versions.pop(self._node.node_id, None)
        for host, app_version in app_versions.items():
            if app_version is not None and app_version.handles(type_name):
                return host
        for host, app_version in app_versions.items():
            if app_version is None and host not in directory.quiet and await self._ask(host, key, cls, type_name):
                return host
        return None

    async def _ask(self, host: NodeId, key: AgentKey, cls: type[Agent], type_name: str) -> bool:
        """Return whether the host has the handler. Its response lasts, since its classes never change."""
        subject = host, agent_type_of(key), cls, type_name
        if subject in self._responses:
            return self._responses[subject]
        async with self._asking:
            if subject in self._responses:
                return self._responses[subject]
            question = Question(key, f"{cls.__module__}:{cls.__qualname__}", type_name)
            response = await self._operations().try_ask(host, HAS_HANDLER, question, timeout_s=ASK_S)
            if isinstance(response, NoResponse):
                if not isinstance(response.error, UndeliverableException):
                    return False
                response = False  # it doesn't know the operation, or is stopping
            if len(self._responses) >= MAX_CACHED:
                self._responses.clear()
            self._responses[subject] = response
            return response

    async def _has_handler(self, question: Question) -> bool:
        cls: Any = self._catalog.class_of(question.agent) or loaded_by_key(question.agent_class)
        if not isinstance(cls, type):
            return False
        app_version = app_version_of(cls, self._payloads.name_of)
        return app_version is not None and app_version.handles(question.type_name)
