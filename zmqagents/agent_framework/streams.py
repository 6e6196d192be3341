"""Adapts between the framework's response streams and asynchronous iterators."""

from __future__ import annotations

import copy
import inspect
from collections.abc import AsyncIterator, Awaitable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple, TypeAlias, overload

from agent_framework import (
    AgentResponse,
    AgentResponseUpdate,
    AgentSession,
    BaseAgent,
    ChatResponse,
    Content,
    Message,
    ResponseStream,
    normalize_messages,
)

Inputs: TypeAlias = str | Content | Message | Sequence[str | Content | Message]
Stream: TypeAlias = ResponseStream[AgentResponseUpdate, AgentResponse[Any]]

is_stream_optional = ContextVar("zmqagents_is_stream_optional", default=False)
"""Whether a stream is only a host's default, and not the choice of the application or of a ``RemoteAgent``'s caller."""


def updates_of(response: AgentResponse[Any] | ChatResponse[Any]) -> Iterator[Any]:
    """Yield a response's messages as updates. A call gets its own, since a workflow drops an update that has one."""
    for update in response.to_updates():
        if any(content.type == "function_call" for content in update.contents):
            for content in update.contents:
                piece = copy.copy(update)
                piece.contents = [content]
                yield piece
        else:
            yield update


async def as_stream(given: Any) -> Stream:
    """Normalise the result of ``run(stream=True)``, which may also be another iterator, or an awaitable."""
    if not isinstance(given, ResponseStream) and inspect.isawaitable(given):
        given = await given
    if isinstance(given, ResponseStream):
        return given
    return ResponseStream(given, finalizer=AgentResponse.from_updates)


class Asked(NamedTuple):
    """The arguments of ``run``."""

    messages: list[Message]
    session: AgentSession | None
    arguments: dict[str, dict[str, Any]]
    """The other arguments, without those that are empty."""
    streamed: bool


class StreamedAgent(BaseAgent):
    """An agent that always streams. Without ``stream=True``, ``run`` waits for the final response."""

    @overload
    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: Literal[False] = ...,
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Awaitable[AgentResponse[Any]]: ...

    @overload
    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: Literal[True],
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Stream: ...

    def run(
        self,
        messages: Inputs | None = None,
        *,
        stream: bool = False,
        session: AgentSession | None = None,
        options: Mapping[str, Any] | None = None,
        function_invocation_kwargs: Mapping[str, Any] | None = None,
        client_kwargs: Mapping[str, Any] | None = None,
    ) -> Awaitable[AgentResponse[Any]] | Stream:
        """Run the agent, and return an awaitable response or, with ``stream=True``, a stream of updates."""
        given = {
            "options": options,
            "function_invocation_kwargs": function_invocation_kwargs,
            "client_kwargs": client_kwargs,
        }
        arguments = {name: dict(value) for name, value in given.items() if value}
        responses: list[AgentResponse[Any]] = []
        answer: Stream = ResponseStream(
            self._updates(Asked(normalize_messages(messages), session, arguments, stream), responses),
            # A reader that stopped early gets the partial response.
            finalizer=lambda read: responses[0] if responses else AgentResponse.from_updates(read),
        )
        return answer if stream else answer.get_final_response()

    def _updates(self, asked: Asked, responses: list[AgentResponse[Any]]) -> AsyncIterator[AgentResponseUpdate]:
        """Yield the updates, and append the final response to ``responses``."""
        raise NotImplementedError
