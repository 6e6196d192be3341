"""The private names of Pydantic AI that the adapter needs. Importing this module checks that they exist."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pydantic_ai import Agent, RunContext
from pydantic_ai._enqueue import PendingMessage
from pydantic_ai._run_context import dispatch_event_immediate
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import AgentStreamEvent
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.tool_manager import ToolManager

from zmqagents.conversations.private_names import require_names

# ruff: noqa: SLF001

__all__ = ["PendingMessage", "has_output_validators", "judges_responses", "publish", "registered_hooks"]

_HAS_OLD_FALLBACK = "_predicates" not in FallbackModel.__dataclass_fields__

require_names(
    "pydantic-ai-slim",
    {
        Agent: "_output_validators",
        FallbackModel: "_response_handlers" if _HAS_OLD_FALLBACK else "_predicates",
        Hooks: "_registry",
        RunContext: "_emit_event",
        ToolManager: "resolve_deferred_tool_calls failed_tools",
    },
)


def has_output_validators(agent: Agent[Any, Any]) -> bool:
    """Whether any function has the decorator ``output_validator``."""
    return bool(agent._output_validators)


def registered_hooks(hooks: Hooks[Any]) -> Iterable[str]:
    """The names of the capability's methods for which it has functions."""
    return [name for name, entries in hooks._registry.items() if entries]


def judges_responses(owner: Any) -> bool:
    """Whether a ``FallbackModel``, ``ModelFallback`` or ``RetryOnModelErrors`` may reject a complete response."""
    if _HAS_OLD_FALLBACK:
        return bool(owner._response_handlers)
    return bool(owner._predicates.response_handlers or owner._predicates.content_filter)


async def publish(ctx: RunContext[Any], event: AgentStreamEvent) -> None:
    """As ``ctx.emit``, for an event that names its origin already."""
    ctx._emit_event(event)
    await dispatch_event_immediate(ctx, event)
