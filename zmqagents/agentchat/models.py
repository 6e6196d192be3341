"""Finds the model clients of AgentChat's agents, whose calls ``conversations/model_clients.py`` records."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any

from autogen_agentchat.agents import AssistantAgent
from autogen_core.models import ChatCompletionClient

from zmqagents._tasks import iterate_with
from zmqagents.agentchat.runs import abortable
from zmqagents.conversations import model_clients
from zmqagents.conversations.context import current_context
from zmqagents.conversations.model_clients import record_calls_of, speaker
from zmqagents.runtime.api.agents import patch


def clients_of(agent: object) -> Iterator[Any]:
    """Yield the model clients in the agent's attributes."""
    for name, value in list(getattr(agent, "__dict__", {}).items()):
        if ChatCompletionClient in type(value).__mro__ or (name == "_model_client" and value is not None):
            yield value


def install_patches() -> None:
    """Wrap the classes of clients, and note which agent speaks. Idempotent."""
    patch(AssistantAgent, "on_messages_stream", _as_speaker)
    model_clients.install_patches()


def _as_speaker(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def on_messages_stream(self: AssistantAgent, *arguments: Any, **options: Any) -> Any:
        if current_context() is None:
            return original(self, *arguments, **options)
        record_calls_of(self._model_client)  # a tool may have created this agent
        return iterate_with(speaker, self, abortable(original, self, arguments, options))

    return on_messages_stream
