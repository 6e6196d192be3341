"""Adapts between the framework's response streams and asynchronous iterators."""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, TypeAlias, overload

from agent_framework import (
    AgentResponse,
    AgentResponseUpdate,
    AgentSession,
    BaseAgent,
    Content,
    Message,
    ResponseStream,
    normalize_messages,
)

Inputs: TypeAlias = str | Content | Message | Sequence[str | Content | Message]
Stream: TypeAlias = ResponseStream[AgentResponseUpdate, AgentResponse[Any]]


async def as_stream(given: Any) -> Stream:
    """What ``run(stream=True)`` of any agent gives: the framework allows for other iterators, also to be awaited."""
    if not isinstance(given, ResponseStream) and inspect.isawaitable(given):
        given = await given
    if isinstance(given, ResponseStream):
        return given
    return ResponseStream(given, finalizer=AgentResponse.from_updates)


class Asked(NamedTuple):
    """What ``run`` was given."""

    messages: list[Message]
    session: AgentSession | None
    arguments: dict[str, dict[str, Any]]
    """Its other arguments, without those that are empty."""
    streamed: bool


class StreamedAgent(BaseAgent):
    """An agent whose answers are streams. ``run`` waits for their end, unless it is asked for the stream itself."""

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
        """See SupportsAgentRun."""
        given = {
            "options": options,
            "function_invocation_kwargs": function_invocation_kwargs,
            "client_kwargs": client_kwargs,
        }
        arguments = {name: dict(value) for name, value in given.items() if value}
        said: list[AgentResponse[Any]] = []
        answer: Stream = ResponseStream(
            self._updates(Asked(normalize_messages(messages), session, arguments, stream), said),
            # A reader that has stopped half-way gets what there is.
            finalizer=lambda read: said[0] if said else AgentResponse.from_updates(read),
        )
        return answer if stream else answer.get_final_response()

    def _updates(self, asked: Asked, said: list[AgentResponse[Any]]) -> AsyncIterator[AgentResponseUpdate]:
        """What comes ahead of the response, which goes to ``said``."""
        raise NotImplementedError
