"""All that the adapter relies on beyond Agent Framework's public API. Importing this module checks the names.

These functions are wrapped for the whole process:

- ``BaseChatClient.get_response`` and each client's ``_inner_get_response``, to make model calls steps;
- ``_auto_invoke_function`` and ``Executor._find_handler``, to make tool calls and handlers steps;
- ``_process_model_function_calls``, to stream tool calls;
- ``_replace_approval_contents_with_results``, to tell the model why a call was rejected;
- ``run`` of agents and workflows, to refuse a session or a workflow that another user has used;
- ``HistoryProvider.before_run``, to learn the input of a turn that may be kept;
- ``execute`` of the agent and chat middleware pipelines, to show middleware each response before any reader.

A name doesn't prove that the framework still calls the function. ``zmqagents doctor`` runs turns to find that out.

*Rejected:* function middleware for tool steps. A client's own middleware precedes any that a call adds, so a replay
would run it again. And the framework builds the result that a step stores only after all middleware has returned.

*Rejected:* chat middleware for model steps, tool calls and reasons. It misses clients without ``ChatMiddlewareLayer``.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any

import agent_framework
from agent_framework import _tools
from agent_framework._mcp import MCPTool
from agent_framework._middleware import (
    AgentMiddlewarePipeline,
    ChatMiddlewarePipeline,
    FunctionMiddlewarePipeline,
    MiddlewareWrapper,
)
from agent_framework._sessions import _STATE_CLASS_REGISTRY
from agent_framework._workflows import _const
from agent_framework._workflows._runner import RunnerImpl
from agent_framework._workflows._typing_utils import is_instance_of, try_coerce_to_type

from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.private_names import require_names
from zmqagents.runtime.api.agents import patch

__all__ = [
    "EXECUTOR_ATTRIBUTES",
    "PENDING_APPROVALS",
    "REJECTION",
    "UNFINISHED_RUN",
    "WORKFLOW_KEYS",
    "AgentMiddlewarePipeline",
    "ChatMiddlewarePipeline",
    "MCPTool",
    "MiddlewareWrapper",
    "_tools",
    "intercept",
    "is_instance_of",
    "is_state_type",
    "named_arguments",
    "try_coerce_to_type",
]

REJECTION = "Error: Tool call invocation was rejected by user."
"""The result of a rejected call. Version 1.23 marks it in no other way."""
PENDING_APPROVALS = (
    "already_approved_approval_request_groups",
    "collected_approval_responses",
    "pending_approval_requests",
    "pending_mixed_pause_batch",
    "queued_approval_requests",
)
"""The keys under which the framework and its ``ToolApprovalMiddleware`` note open requests in a session."""
UNFINISHED_RUN = ("_function_invocation_budget_state", "_pending_function_settlement")
"""The keys under which a session counts an unfinished run's calls, and holds its messages for the next run to add."""
EXECUTOR_ATTRIBUTES = frozenset(vars(agent_framework.Executor("any", defer_discovery=True)))
"""The attributes that every executor has."""
WORKFLOW_KEYS = frozenset(value for name, value in vars(_const).items() if name.endswith("_KEY"))
"""The keys of a workflow's state that the framework writes for itself."""

_STREAM_HOOKS = (
    "stream_buffer_updates stream_result_gates_after stream_result_gates_before stream_result_transforms"
    " stream_update_transforms"
)

require_names(
    "agent-framework-core",
    {
        agent_framework: "BackgroundAgentsProvider FunctionalWorkflowAgent ToolApprovalMiddleware",  # matched by name
        agent_framework.AgentContext: _STREAM_HOOKS,
        agent_framework.AgentResponse: "_response_format",
        agent_framework.BaseChatClient: "_inner_get_response",
        agent_framework.ChatContext: _STREAM_HOOKS,
        agent_framework.Executor: "_find_handler _response_handlers",
        agent_framework.RunnerContext: "add_event classify_yielded_output get_pending_request_info_events has_events",
        agent_framework.Workflow: "_is_run_active _runner _runner_context _status",
        agent_framework.WorkflowContext: "_runner_context _state",
        agent_framework.WorkflowEvent: "_request_id warning",
        AgentMiddlewarePipeline: "_middleware execute",
        ChatMiddlewarePipeline: "_middleware execute",
        FunctionMiddlewarePipeline: "_middleware",
        RunnerImpl: "build_checkpoint restore_checkpoint state",
        _tools: "_auto_invoke_function _process_model_function_calls _replace_approval_contents_with_results",
    },
)
require_names(
    "agent-framework-core",
    {
        AgentMiddlewarePipeline.execute: "context",
        ChatMiddlewarePipeline.execute: "context",
        _tools._auto_invoke_function: "custom_args function_call_content invocation_session live_tools"
        " middleware_pipeline tool_map",
        _tools._process_model_function_calls: "invocation_session response",
    },
)


def intercept(owner: object, name: str, handler: Callable[[TurnContext, partial[Any]], Any]) -> None:
    """Hand each call of a function within a turn to ``handler``, bound to its arguments. Idempotent.

    Outside a turn nothing looks at the arguments or the result, so no change to them can break an unhosted agent.
    """

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        def wrapper(*arguments: Any, **options: Any) -> Any:
            turn, call = current_context(), partial(original, *arguments, **options)
            return call() if turn is None else handler(turn, call)

        return wrapper

    patch(owner, name, wrap)


def is_state_type(cls: type) -> bool:
    """Return whether the class was passed to ``register_state_type``."""
    return cls in _STATE_CLASS_REGISTRY


def named_arguments(call: partial[Any]) -> dict[str, Any]:
    """Return a call's arguments by name, including those passed by position."""
    return dict(zip(inspect.signature(call.func).parameters, call.args, strict=False)) | call.keywords
