"""Records the agents and teams that a function runs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import wraps
from typing import Any

from autogen_agentchat.teams import BaseGroupChat

from zmqagents.agentchat import compat, gaps, models, steps
from zmqagents.agentchat.runs import abortable
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.runtime.api.agents import patch
from zmqagents.runtime.api.replay import current_step


def record_function(_turn: TurnContext) -> None:
    """Install the patches. Idempotent."""
    for module in (compat, gaps, models, steps):
        module.install_patches()
    patch(BaseGroupChat, "run_stream", _abortable_team)


def _abortable_team(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    async def run_stream(self: BaseGroupChat, *arguments: Any, **options: Any) -> AsyncIterator[Any]:
        turn = current_context()
        if turn is not None and turn.runs_function and turn.is_durable and not current_step.get():
            for calls in steps.unrecorded(self):
                await turn.unrecorded(calls, "run the team in a step")
        async with aclosing(abortable(original, self, arguments, options)) as events:
            async for event in events:
                yield event

    return run_stream
