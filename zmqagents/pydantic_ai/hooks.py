"""Decides whether a turn's tool steps include the hooks of capabilities, which a replay then skips.

With ``replay_tool_hooks=True`` a step holds the tool's own result, and otherwise the result after its hooks. Replaying
one kind as the other would apply a hook twice or never. So a turn's first tool call decides for all its attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.toolsets import AbstractToolset, WrapperToolset

from zmqagents._tasks import setting
from zmqagents.conversations import TurnContext
from zmqagents.pydantic_ai.losses import Losses
from zmqagents.pydantic_ai.outputs import hook_owners, hook_owners_of_run

_LOG_ENTRY = {"replay_tool_hooks": True}
_SKIPPED_HOOKS = ("before_tool_execute", "after_tool_execute", "on_tool_execute_error")

tool_step: ContextVar[Callable[..., Awaitable[Any]] | None] = ContextVar("zmqagents_pydantic_ai_step", default=None)
"""The function that runs a tool call as its step. It is set while the call's hooks run outside that step."""


class ToolHooks:
    """One attempt's policy for tool hooks, also in delegates. ``option`` is the host's ``replay_tool_hooks``."""

    def __init__(self, turn: TurnContext, *, option: bool | None) -> None:
        self.turn = turn
        self._option = option
        self.earlier_steps = {name for _, name, *_ in turn.notes.keys if name.startswith("tool ")}
        """The names of the tool steps that earlier attempts have begun."""
        may_have_tool_steps = not turn.notes.format.has_log or bool(self.earlier_steps)
        self.are_replayed = _LOG_ENTRY in turn.notes.log or (bool(option) and not may_have_tool_steps)

    async def pin(self) -> None:
        """Make later attempts replay the hooks too. Call it before a tool's step."""
        if _LOG_ENTRY not in self.turn.notes.log:
            await self.turn.log_from_any_loop(_LOG_ENTRY)

    def warnings(self, ctx: RunContext[Any], *hooks: str) -> list[str]:
        """Return the warnings for a replay that skips these hooks of the current tool call."""
        owners = [] if self._option is False else hook_owners(ctx, hooks)
        return [f"a replay has skipped the tool hooks of {', '.join(owners)}: {self._advice()}"] if owners else []

    def watch_owners(self, losses: Losses) -> None:
        """Make a replay of the current tool call stop if its hooks change their capability's instance for the run."""
        if self.are_replayed or self._option is False:
            return
        for owner in hook_owners_of_run(losses.ctx, _SKIPPED_HOOKS):
            skipped = f"a replay has skipped the tool hooks of {type(owner).__name__}"
            losses.watch_state(owner, f"{skipped}, which had changed its attributes: {self._advice()}")

    def _advice(self) -> str:
        advice = (
            "replay_tool_hooks=True applies neither to a turn that began without it, nor to a call within another tool"
            if self._option
            else "if they keep state for the run outside deps, pass replay_tool_hooks=True to host(), which repeats"
            " them with their effects; otherwise pass False"
        )
        if self._option is None and self.turn.runs_function:
            advice = (
                "a replay repeats only wrap_tool_execute, so move their code there, with a step for each of its effects"
            )
        return advice


class StepsBelowHooks(AbstractCapability[Any]):
    """Runs ``tool_step`` in a toolset, the only public place between a tool and all of its hooks."""

    def get_ordering(self) -> CapabilityOrdering:
        """Wrap all capabilities, even outermost ones: a tool that another wrapper implements must be recorded too."""
        return CapabilityOrdering(position="outermost", wraps=[AbstractCapability])

    def get_wrapper_toolset(self, toolset: AbstractToolset[Any]) -> AbstractToolset[Any]:
        """Return the toolset with each call as a step."""
        return _RecordedToolset(toolset)


class _RecordedToolset(WrapperToolset[Any]):
    async def call_tool(self, *arguments: Any, **options: Any) -> Any:
        record, call = tool_step.get(), partial(self.wrapped.call_tool, *arguments, **options)
        await asyncio.sleep(0)  # a replayed call would otherwise end before parallel ones have passed their hooks
        with setting(tool_step, None):  # the tool may call this toolset directly
            return await (call() if record is None else record(call))
