"""Translates turns for AgentChat agents and teams."""

from __future__ import annotations

import base64
import json
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import Any, TypeVar

from autogen_agentchat.base import ChatAgent, Response, TaskResult, Team
from autogen_agentchat.messages import (
    BaseAgentEvent,
    BaseChatMessage,
    ModelClientStreamingChunkEvent,
    MultiModalMessage,
    StructuredMessage,
    TextMessage,
    ToolCallExecutionEvent,
    ToolCallRequestEvent,
)
from autogen_core import CancellationToken, Image

from zmqagents.agentchat import gaps, steps
from zmqagents.agentchat.compat import Participant, is_shipped, resources_of
from zmqagents.agentchat.remote import RemoteAgent
from zmqagents.agentchat.seat import History, Seat
from zmqagents.conversations.adapter import Adapter, Resource, TurnResult
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import File, TextDelta, ToolCall, ToolResult, TurnInput, TurnPart, TurnResponse

T = TypeVar("T")

Send = Callable[[BaseAgentEvent | BaseChatMessage], Awaitable[None]]


class AgentChatAdapter(Adapter[Participant]):
    """Its state has the members ``agent``, ``inner`` and ``begun``, as earlier releases stored them."""

    is_exclusive = True

    def __init__(self, agent: Participant | Seat, *, is_shared: bool = False) -> None:
        self.seat = agent if isinstance(agent, Seat) else Seat(agent, is_shared=is_shared)
        super().__init__(self.seat.agent)
        self.history = History()

    @classmethod
    def _create(cls, agent: Any, *, is_shared: bool) -> AgentChatAdapter:
        return cls(agent, is_shared=is_shared)

    @classmethod
    def accepts(cls, agent: object) -> bool:
        """See Adapter."""
        return isinstance(agent, ChatAgent | Team | Seat)

    def unsupported(self) -> Iterable[str]:
        """See Adapter."""
        return [reason for agent in self.seat.members.agents.values() for reason in gaps.unsupported(agent)]

    def unrecorded(self) -> Iterable[str]:
        """See Adapter."""
        return [calls for agent in self.seat.members.agents.values() for calls in steps.unrecorded(agent)]

    def resources(self) -> Iterator[Resource]:
        """See Adapter."""
        for agent in self.seat.members.agents.values():
            # Closing a RemoteAgent deletes its conversation, and closing an AzureAIAgent the client that it was given.
            is_harmful = isinstance(agent, RemoteAgent) or is_shipped(agent, "AzureAIAgent")
            if isinstance(agent, ChatAgent) and (agent is self.agent or not is_harmful):
                yield Resource(agent, agent.close)
            yield from resources_of(agent)

    async def recover(self) -> bool:
        """See Adapter."""
        return self.seat.is_shared or await self.seat.has_stopped()

    def history_of(self, state: Mapping[str, Any] | None) -> History:
        """The same object for as long as the agent has this state."""
        history = self.history
        if history.state is not (None if state is None else state["agent"]):
            self.history = History() if state is None else History(state["agent"], state.get("inner"))
            self.history.is_paused = history.is_paused
        return self.history

    async def initial_state(self) -> Mapping[str, Any]:
        """The agent's state before its first turn."""
        return await self.seat.state_of(History())

    async def using(
        self, state: Mapping[str, Any] | None, token: Any, work: Callable[[Participant], Awaitable[T]]
    ) -> tuple[T, dict[str, Any]]:
        """Run ``work`` with the agent in that state. Returns its result and the new state."""
        history = self.history_of(state)
        async with self.seat.taken_by(history, token) as agent:
            result = await (work(agent) if token is None else token.run_apart(lambda: work(agent)))
        return result, {"agent": history.state, "inner": history.inner, "begun": True}

    async def run(self, turn: TurnContext) -> TurnResult:
        """See Adapter."""

        async def send(event: BaseAgentEvent | BaseChatMessage) -> None:
            for part in _parts_of(event):
                await turn.emit(part)

        messages = [_message_of(turn.input)]
        response, state = await self.using(turn.state, turn.token, lambda one: respond(one, messages, turn.token, send))
        return TurnResult(state, TurnResponse() if response is None else neutral(response.chat_message))


async def respond(
    agent: Participant, messages: Sequence[BaseChatMessage], token: CancellationToken, send: Send
) -> Response | None:
    """None if a team has ended without a message."""
    if isinstance(agent, Team):
        return await _respond_as_team(agent, await gaps.addressed(agent, messages), token, send)
    response = None
    async with aclosing(agent.on_messages_stream(messages, token)) as stream:
        async for message in stream:
            if isinstance(message, Response):
                response = message
            else:
                await send(message)
    if response is None:
        raise RuntimeError(f"{agent.name} did not respond: its on_messages_stream has to end with a Response")
    return response


async def _respond_as_team(
    team: Team, messages: Sequence[BaseChatMessage], token: CancellationToken, send: Send
) -> Response | None:
    """The team's last message is its response."""
    said: list[BaseAgentEvent | BaseChatMessage] = []
    last: BaseChatMessage | None = None  # not sent ahead, as it may be the response
    stream = team.run_stream(task=list(messages) or None, cancellation_token=token, output_task_messages=False)
    async with aclosing(stream):
        async for message in stream:
            if isinstance(message, TaskResult):
                said = list(message.messages)
                continue
            if last is not None:
                await send(last)
                last = None
            if isinstance(message, BaseChatMessage):
                last = message
            else:
                await send(message)
    final = next((message for message in reversed(said) if isinstance(message, BaseChatMessage)), None)
    if final is None:
        return None
    return Response(chat_message=final, inner_messages=[message for message in said if message is not final])


def _message_of(given: TurnInput) -> BaseChatMessage:
    data = [] if given.data is None else [json.dumps(given.data, ensure_ascii=False)]
    contents = [*filter(None, [given.text]), *data, *map(_content_of, given.files)]
    if any(isinstance(content, Image) for content in contents):
        return MultiModalMessage(content=contents, source="user")
    return TextMessage(content="\n\n".join(map(str, contents)), source="user")


def _content_of(file: File) -> str | Image:
    label = f"{file.name or 'A file'} ({file.media_type})"
    if file.content is None:
        return f"{label}: {file.url}"
    try:
        if file.media_type.startswith("image/"):
            return Image.from_base64(base64.b64encode(file.content).decode())
        return f"{label}:\n{file.content.decode()}"
    except (ValueError, OSError):
        raise ValueError(f"AgentChat takes images and UTF-8 text, and can't read {label}") from None


def neutral(message: BaseChatMessage) -> TurnResponse:
    """A chat message as callers without AgentChat get it."""
    if not isinstance(message, MultiModalMessage):
        return TurnResponse(message.to_text(), message.content if isinstance(message, StructuredMessage) else None)
    images = [one for one in message.content if isinstance(one, Image)]
    files = tuple(File("image/png", base64.b64decode(image.to_base64())) for image in images)
    return TurnResponse(str(message.to_text()), files=files)


def _parts_of(event: BaseAgentEvent | BaseChatMessage) -> Iterator[TurnPart]:
    if isinstance(event, ModelClientStreamingChunkEvent):
        yield TextDelta(event.content)
    elif isinstance(event, ToolCallRequestEvent):
        for call in event.content:
            arguments: Any = call.arguments
            with suppress(ValueError):
                arguments = json.loads(arguments)
            yield ToolCall(call.id, call.name, arguments)
    elif isinstance(event, ToolCallExecutionEvent):
        for result in event.content:
            yield ToolResult(result.call_id, result.name, result.content, bool(result.is_error))
