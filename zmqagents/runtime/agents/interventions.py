"""Intervention handlers: each may change a message, drop it, or raise (AutoGen's InterventionHandler)."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any

from autogen_core import AgentId, DefaultInterventionHandler, DropMessage, InterventionHandler, MessageContext

from zmqagents.runtime.telemetry.tracing import Telemetry

DROPPED = object()
"""The result for a message that a handler has dropped."""


class Interventions:
    """The intervention handlers, in the order in which they were given."""

    def __init__(self, handlers: Sequence[InterventionHandler] | None, telemetry: Telemetry) -> None:
        self._handlers = tuple(handlers or ())
        self._telemetry = telemetry

    def __bool__(self) -> bool:
        return bool(self._handlers)

    def implementing(self, method: str) -> InterventionHandler | None:
        """The first handler that overrides the method of AutoGen's default handler, which passes everything."""
        default = getattr(DefaultInterventionHandler, method)
        return next((one for one in self._handlers if getattr(type(one), method, default) is not default), None)

    async def on_send(self, message: Any, context: MessageContext, recipient: AgentId) -> Any:
        """The message to send, or DROPPED; raises what a handler raises."""
        return await self._run("on_send", message, message_context=context, recipient=recipient)

    async def on_publish(self, message: Any, context: MessageContext) -> Any:
        """The message to publish, or DROPPED; raises what a handler raises."""
        return await self._run("on_publish", message, message_context=context)

    async def on_response(self, message: Any, sender: AgentId, recipient: AgentId | None) -> Any:
        """The response to give, or DROPPED; raises what a handler raises."""
        return await self._run("on_response", message, sender=sender, recipient=recipient)

    async def _run(self, name: str, message: Any, **arguments: Any) -> Any:
        original = message  # each handler sees it, and the last one wins, as in AutoGen's own runtime
        for handler in self._handlers:
            with self._telemetry.intercepting(handler):
                result = await getattr(handler, name)(original, **arguments)
            if result is DropMessage or isinstance(result, DropMessage):
                return DROPPED
            if result is None and original is not None:
                warnings.warn(
                    f"Intervention handler {name} returned None. This might be unintentional. "
                    "Consider returning the original message or DropMessage explicitly.",
                    RuntimeWarning,
                    stacklevel=2,
                )
                continue
            message = result
        return message
