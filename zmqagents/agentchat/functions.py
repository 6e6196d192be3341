"""Records the agents and teams that a function runs."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from autogen_agentchat.teams import BaseGroupChat

from zmqagents.agentchat import compat, models, steps
from zmqagents.agentchat.runs import abortable
from zmqagents.conversations.context import TurnContext
from zmqagents.runtime.api.agents import patch


def record_function(_turn: TurnContext) -> None:
    """Install the patches. Idempotent."""
    for module in (compat, models, steps):
        module.install_patches()
    patch(BaseGroupChat, "run_stream", _abortable_team)


def _abortable_team(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run_stream(self: BaseGroupChat, *arguments: Any, **options: Any) -> Any:
        return abortable(original, self, arguments, options)

    return run_stream
