"""All that the adapter relies on beyond Pydantic AI's public API. Importing this module checks the names.

These are wrapped for the whole process. Outside a turn, each wrapper only passes on its arguments.

- ``Agent.iter``, since no hook reaches the runs that a tool starts;
- ``ToolManager.resolve_deferred_tool_calls``, since no hook surrounds the handlers of deferred calls;
- ``CapabilityState.__get__``, to notice which calls use a state;
- the members of ``RunContext`` that steer a run, which are listed here.

While tools run, the run's ``RunUsage`` also has another class. A name doesn't prove that the framework still calls the
method. ``zmqagents doctor`` runs turns to find that out.

*Rejected:* a ``WrapperCapability`` around each handler of deferred calls. Version 2.54 can't replace an agent's
capabilities for one run, and a step per handler would not match the stored steps, which cover all handlers at once.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from pydantic_ai import Agent, RunContext, capabilities
from pydantic_ai._enqueue import PendingMessage
from pydantic_ai._run_context import dispatch_event_immediate
from pydantic_ai.agent import WrapperAgent
from pydantic_ai.capabilities import Hooks
from pydantic_ai.messages import AgentStreamEvent
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.tool_manager import ToolManager
from pydantic_ai.toolsets.combined import _CombinedToolsetTool
from pydantic_ai.toolsets.function import FunctionToolsetTool

from zmqagents.conversations.private_names import require_names

# ruff: noqa: SLF001


__all__ = [
    "FALLBACK_CAPABILITIES",
    "REPLAYED_MEMBERS",
    "STATE_CLASS",
    "UNREPLAYABLE_MEMBERS",
    "PendingMessage",
    "function_of",
    "has_output_validators",
    "has_system_prompt",
    "is_synchronous",
    "judges_responses",
    "publish",
    "registered_hooks",
]

REPLAYED_MEMBERS = (
    "enqueue",
    "dequeue",
    "set_enqueue_priority",
    "load_capability",
    "unload_capability",
    "request_compaction",
    "submit_output",
    "emit",
)
"""The members of ``RunContext`` whose calls a replay repeats. Older versions lack some of them."""
UNREPLAYABLE_MEMBERS = ("cancel", "in_flight")
"""The members of ``RunContext`` whose use makes a tool run again."""

FALLBACK_CAPABILITIES = tuple(
    getattr(capabilities, name) for name in ("ModelFallback", "RetryOnModelErrors") if hasattr(capabilities, name)
)
"""The capabilities that retry a model or fall back to another. Older versions lack them."""
STATE_CLASS: Any = getattr(capabilities, "CapabilityState", None)
"""The class ``CapabilityState``, or None in older versions."""

_HAS_OLD_FALLBACK = "_predicates" not in FallbackModel.__dataclass_fields__

require_names(
    "pydantic-ai-slim",
    {
        Agent: "_output_validators _system_prompts _system_prompt_functions",
        FallbackModel: "_response_handlers" if _HAS_OLD_FALLBACK else "_predicates",
        FunctionToolsetTool: "call_func is_async",
        Hooks: "_registry",
        RunContext: "_emit_event",
        ToolManager: "resolve_deferred_tool_calls ctx failed_tools root_capability tools",
        _CombinedToolsetTool: "source_tool",
    },
)


def has_output_validators(agent: Agent[Any, Any]) -> bool:
    """Return whether any function has the decorator ``output_validator``."""
    return bool(agent._output_validators)


def has_system_prompt(agent: object) -> bool:
    """Return whether the agent has a ``system_prompt``, without calling a function that makes one."""
    while isinstance(agent, WrapperAgent):
        agent = agent.wrapped
    return isinstance(agent, Agent) and bool(agent._system_prompts or agent._system_prompt_functions)


def registered_hooks(hooks: Hooks[Any], tool_name: str | None) -> Iterable[str]:
    """Return the names of the hooks that have functions, except those limited to other tools."""
    return [
        name
        for name, entries in hooks._registry.items()
        if any(getattr(entry, "tools", None) is None or tool_name in entry.tools for entry in entries)
    ]


def is_synchronous(ctx: RunContext[Any], tool_name: str) -> bool:
    """Return whether the tool runs in a thread."""
    return not getattr(_tool_named(ctx, tool_name), "is_async", True)


def function_of(ctx: RunContext[Any], tool_name: str) -> object:
    """Return the application's function behind a tool; None if it is no function tool."""
    call = getattr(_tool_named(ctx, tool_name), "call_func", None)
    return getattr(getattr(call, "__self__", None), "function", None)


def _tool_named(ctx: RunContext[Any], tool_name: str) -> object:
    tool: Any = ((ctx.tool_manager and ctx.tool_manager.tools) or {}).get(tool_name)
    while hasattr(tool, "source_tool"):  # of a combined toolset
        tool = tool.source_tool
    return tool


def judges_responses(owner: Any) -> bool:
    """Return whether a fallback model or one of the ``FALLBACK_CAPABILITIES`` may reject a complete response."""
    if _HAS_OLD_FALLBACK:
        return bool(owner._response_handlers)
    return bool(owner._predicates.response_handlers or owner._predicates.content_filter)


async def publish(ctx: RunContext[Any], event: AgentStreamEvent) -> None:
    """Emit an event that names its origin already, as ``ctx.emit`` would."""
    ctx._emit_event(event)
    await dispatch_event_immediate(ctx, event)
