"""Records the agents and teams that a function runs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import partial, wraps
from typing import Any

from autogen_agentchat.conditions import ExternalTermination, TimeoutTermination
from autogen_agentchat.messages import StopMessage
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
    for condition in (ExternalTermination, TimeoutTermination):
        patch(condition, "__call__", _recorded_verdict)


def _recorded_verdict(original: Callable[..., Any]) -> Callable[..., Any]:
    """Make a condition's checks steps. It depends on the time or on other code, so a replayed team would talk on."""

    @wraps(original)
    async def check(self: Any, *arguments: Any, **options: Any) -> Any:
        turn, call = current_context(), partial(original, self, *arguments, **options)
        if turn is None or not turn.runs_function:
            return await call()
        messages = arguments[0] if arguments else options["messages"]
        stop = await turn.step(
            f"check {type(self).__name__}",
            call,
            dump=lambda stop: stop and stop.dump(),
            load=lambda record: record and StopMessage.load(record),
            key=[message.to_text() for message in messages],
            is_tool=False,
        )
        self._terminated = stop is not None
        return stop

    return check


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
