"""Makes the calls of AutoGen Core's tools and workbenches steps, where a recorded function runs a tool loop itself."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from contextvars import ContextVar
from functools import wraps
from typing import Any

from autogen_core.tools import BaseTool, FunctionTool, TextResultContent, ToolResult, Workbench

from zmqagents._tasks import iterate_with, setting
from zmqagents.conversations import model_clients
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.replay.values import pack, unpack
from zmqagents.conversations.subclasses import wrap_subclasses
from zmqagents.conversations.threads import with_context
from zmqagents.runtime.api.replay import current_step

is_in_tool_step = ContextVar("zmqagents_in_tool_step", default=False)
"""Whether a tool call is a step already. It passes through an agent and a workbench before it reaches its tool."""


def record_function(_turn: TurnContext) -> None:
    """Wrap the classes of Core's model clients, tools and workbenches. Idempotent."""
    model_clients.install_patches()
    wrap_subclasses(Workbench, {"call_tool": _recorded_workbench})
    wrap_subclasses(BaseTool, {"run_json": _recorded_tool, "run_json_stream": _checked_stream})


def _recording_turn() -> TurnContext | None:
    turn = current_context()
    return turn if turn is not None and turn.runs_function else None


def _recorded_workbench(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def call_tool(self: Workbench, *arguments: Any, **options: Any) -> Any:
        turn = _recording_turn()
        if turn is None or is_in_tool_step.get():
            return await original(self, *arguments, **options)
        named = dict(zip(("name", "arguments"), arguments, strict=False)) | options

        async def call() -> Any:
            with setting(is_in_tool_step, value=True):
                return await original(self, *arguments, **options)

        return await turn.step(
            f"tool {named['name']}",
            call,
            dump=lambda result: result.model_dump(mode="json"),
            load=ToolResult.model_validate,
            key=dict(named.get("arguments") or {}),
            is_failure=lambda result: result.is_error,
            tool_name=named["name"],
            placeholder=lambda text: ToolResult(name=named["name"], result=[TextResultContent(content=text)]),
        )

    return call_tool


def _recorded_tool(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def run_json(self: BaseTool[Any, Any], *arguments: Any, **options: Any) -> Any:
        turn = _recording_turn()
        if turn is None:
            return await original(self, *arguments, **options)

        async def call() -> Any:
            tool = with_context(self) if isinstance(self, FunctionTool) else self
            with setting(is_in_tool_step, value=False):  # the tool may run an agent of its own
                return await original(tool, *arguments, **options)

        if is_in_tool_step.get():
            return await call()
        given: Mapping[str, Any] = arguments[0] if arguments else options["args"]
        return await turn.step(
            f"tool {self.name}", call, dump=pack, load=unpack, key=dict(given), tool_name=self.name, declined=str
        )

    return run_json


def _checked_stream(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def run_json_stream(self: BaseTool[Any, Any], *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        turn, stream = _recording_turn(), original(self, *arguments, **options)
        if turn is not None and turn.is_durable and not current_step.get():
            await turn.unrecorded(f"the tool {self.name!r}", "read its stream in a step, or call run_json")
        async with aclosing(iterate_with(is_in_tool_step, value=False, items=stream)) as items:
            async for item in items:
                yield item

    return run_json_stream
