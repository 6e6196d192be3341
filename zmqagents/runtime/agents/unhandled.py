"""Warns of calls that an agent has no handler for: AutoGen answers them with None, as if all were well.

Events are different: a subscriber may handle only some of a topic's messages.

AutoGen's ``on_unhandled_message`` is patched. So no agent has to change its base class, one that overrides the method
is not affected, and calls get no slower.
"""

from __future__ import annotations

import logging
from typing import Any
from weakref import WeakKeyDictionary

from autogen_core import AgentRuntime, MessageContext, RoutedAgent

logger = logging.getLogger("zmqagents")

MAX_TOLD = 1_024  # pairs of agent type and message class per runtime; nothing is logged beyond it

_told: WeakKeyDictionary[AgentRuntime, set[tuple[str, type[Any]]]] = WeakKeyDictionary()
_on_unhandled_message = RoutedAgent.on_unhandled_message


def warn_of_unhandled_calls(runtime: AgentRuntime) -> None:
    """Warn once per agent type of the runtime and message class that its agents don't handle."""
    _told[runtime] = set()
    RoutedAgent.on_unhandled_message = _extended  # type: ignore[method-assign]


async def _extended(self: RoutedAgent, message: Any, ctx: MessageContext) -> None:
    await _on_unhandled_message(self, message, ctx)
    told = _told.get(self.runtime)
    pair = self.id.type, type(message)
    if not ctx.is_rpc or told is None or pair in told or len(told) >= MAX_TOLD:
        return
    told.add(pair)
    logger.warning(
        "Agents of type %r have no handler for calls with a %s: such a call does nothing, and its answer is None."
        " Add a method with @rpc or @message_handler that takes this class",
        self.id.type,
        type(message).__qualname__,
    )
