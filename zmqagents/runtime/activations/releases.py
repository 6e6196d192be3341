"""What this process announces about its agents' code, and the messages that another release has to handle.

``protocol/agents/migration.py`` routes by the announcements (SPEC.md section 8.10).
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import lru_cache
from typing import Any

from autogen_core import Agent, RoutedAgent

from zmqagents._text import printable
from zmqagents.driver import Driver
from zmqagents.errors import StateVersionError
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import ANY_MESSAGE, Release
from zmqagents.runtime.activations.persistence import has_state, state_version_of
from zmqagents.runtime.serialization.names import is_class

logger = logging.getLogger("zmqagents")

MAX_WARNINGS = 1_024  # pairs of agent type and message class; nothing is logged beyond it

_DISPATCH = ("on_message", "on_message_impl", "on_unhandled_message")


def release_of(cls: type[Agent], name_of: Callable[[type[Any]], str]) -> Release | None:
    """What to announce for an agent class. None for one without handlers or a state, such as a gRPC worker's proxy."""
    if not issubclass(cls, RoutedAgent) and not has_state(cls):
        return None
    handled = _handled_classes(cls)
    messages = frozenset([ANY_MESSAGE] if handled is None else map(name_of, handled))
    return Release(messages, state_version_of(cls), has_state(cls))


@lru_cache(maxsize=1_024)
def _handled_classes(cls: type[Any]) -> tuple[type[Any], ...] | None:
    """None if the agent gets messages of any class. AutoGen matches handlers by the exact class."""
    if not issubclass(cls, RoutedAgent) or any(getattr(cls, one) is not getattr(RoutedAgent, one) for one in _DISPATCH):
        return None
    members = (getattr(cls, name, None) for name in dir(cls))
    handlers: list[Any] = [member for member in members if getattr(member, "is_message_handler", False) is True]
    return tuple(target for handler in handlers for target in handler.target_types if is_class(target))


class ReleaseMonitor:
    """Acts on what turns out only after the node has admitted a message."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._node = driver.node
        self.mixed = driver.node.directory.mixed
        """The agent types whose hosts run different releases."""
        self._warned: set[tuple[str, str]] = set()

    def redirects(self, key: AgentKey, error: BaseException | None) -> bool:
        """If the agent's state is too new for this host but not for another, start its migration and return True.

        The message whose activation has failed with ``error`` must then be handed back.
        """
        if not isinstance(error, StateVersionError) or error.agent != key or error.stored_version <= error.host_version:
            return False
        if not self._node.agents.require_state_version(key, error.stored_version):
            return False
        self._driver.schedule_flush()
        return True

    def warn_if_unhandled(self, key: AgentKey, type_name: str) -> None:
        """Log once per type and class that a message stays here, although only other hosts handle it."""
        agent_type, directory = agent_type_of(key), self._node.directory
        if directory.handles(agent_type, type_name, self._node.node_id) or not directory.handles(agent_type, type_name):
            return
        if (agent_type, type_name) not in self._warned and len(self._warned) < MAX_WARNINGS:
            self._warned.add((agent_type, type_name))
            logger.warning(
                "%s has no handler for %.100r, and can't migrate although another host handles that class. An agent"
                " migrates only between its handlers, with save_state(), and to a newer release",
                printable(key),
                type_name,
            )
