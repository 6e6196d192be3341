"""Clear errors for callers that use a hosted agent in the wrong way."""

from __future__ import annotations

from typing import Any

from autogen_core import MessageContext, RoutedAgent
from autogen_core.exceptions import CantHandleException


class HostedAgent(RoutedAgent):
    """Refuses calls that are not turns. A RoutedAgent would respond with None, and a job would seem to succeed."""

    async def on_unhandled_message(self, message: Any, ctx: MessageContext) -> None:
        """Raises CantHandleException for a call or job."""
        if ctx.is_rpc:
            raise CantHandleException(
                f"hosted agent {self.id.type!r} takes no {type(message).__name__}: send a string, or use RemoteAgent"
            )
        await super().on_unhandled_message(message, ctx)


def check_runtime(runtime: object) -> None:
    """Raises TypeError unless it is a runtime, or a wrapper of one."""
    if not hasattr(runtime, "send_message"):
        raise TypeError(
            f"RemoteAgent needs a ZmqAgentRuntime, not {type(runtime).__name__}. With a BlockingClient, pass a string"
            " to its call, stream or submit"
        )
