"""The calling side: a proxy for one conversation with a hosted agent."""

from __future__ import annotations

import copy
import uuid
from collections.abc import AsyncGenerator, Generator, Mapping, Sequence
from typing import Any, Self, Unpack

from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import (
    BaseAgentEvent,
    BaseChatMessage,
    HandoffMessage,
    MultiModalMessage,
    StopMessage,
    TextMessage,
    ToolCallSummaryMessage,
)
from autogen_core import AgentId, CancellationToken

from zmqagents.agentchat.wire import RESPONSE_SERIALIZERS, ChatControl, ChatTask, ChatTurn, ChatTurnAnswer, read, write
from zmqagents.conversations.client.handles import TurnJob, check_runtime
from zmqagents.conversations.objects import copied
from zmqagents.conversations.turn import check_turn_id
from zmqagents.errors import StateError
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.jobs import SubmitOptions, takes_submit_options


class RemoteAgent(BaseChatAgent):
    """A proxy for a hosted agent or team. Add it to any team, or call its ``run``.

    ``await RemoteAgent(...)`` fetches the description, which some teams use to choose the next speaker; it fails as a
    call does if the name has no host.

    A hosted team responds with its last message. Declare an agent's custom message types to the team that it joins, as
    ``custom_message_types``.

    If a hosted tool calls ``ask``, the proxy gets the question as its response. Only ``Conversation`` can answer it.

    A proxy in a hosted agent's tool gets one conversation per calling conversation, unless it names one. Its finished
    turns are neither persisted nor rolled back with the caller's.

    Args:
        runtime: The runtime that makes the calls.
        name: The name under which the agent is hosted.
        conversation: The conversation to continue. By default, each proxy starts its own.
    """

    def __init__(self, runtime: ZmqAgentRuntime, name: str, *, conversation: str | None = None) -> None:
        super().__init__(name, f"The agent {name}")
        check_runtime(runtime)
        self._runtime = runtime
        self._is_named = bool(conversation)
        self._turn_id: str | None = None
        self._switch_to(conversation)

    def _switch_to(self, conversation: str | None) -> None:
        self._agent = AgentId(self.name, conversation or uuid.uuid4().hex)
        self._goes_on = False

    @property
    def conversation(self) -> str:
        """The name of the conversation."""
        return self._agent.key

    def with_turn_id(self, turn_id: str) -> Self:
        """Return a proxy for one turn of this conversation.

        The host remembers a conversation's last 16 responses. A failed call runs again, and reusing an id for another
        message raises ``ValueError``.

        Args:
            turn_id: Identifies the turn. Sending it again returns the first response, without parts.
        """
        proxy = copy.copy(self)
        proxy._turn_id = check_turn_id(turn_id)  # noqa: SLF001
        return proxy

    @takes_submit_options
    async def submit(
        self,
        task: str | BaseChatMessage | Sequence[BaseChatMessage],
        *,
        turn_id: str | None = None,
        **options: Unpack[SubmitOptions],
    ) -> TurnJob[Response]:
        """Run a turn as a job, which outlives both this process and the agent's host.

        Args:
            task: A text, a chat message, or a list of chat messages.
            turn_id: The job's id. Submitting the same turn again returns the existing job.
            **options: The options of every job, such as ``retry``; see ``SubmitOptions``.

        Returns:
            A handle to the stored job.

        Raises:
            JobConflictError: The conversation has a turn with this id and another task.
            StateError: The agent's hosts have no store, or the store failed.
        """
        job = self.job((self._turn_id or uuid.uuid4().hex) if turn_id is None else turn_id)
        message = ChatTask.of(job.id, _messages_of(task), is_job=True)
        message.has_random_id = turn_id is None and self._turn_id is None
        await self._runtime.submit(message, self._agent, job_id=job.id, **options)
        return job

    def job(self, turn_id: str) -> TurnJob[Response]:
        """Return a handle to a turn of this conversation that any process has submitted."""
        self._runtime.add_message_serializer(RESPONSE_SERIALIZERS)
        job = self._runtime.job(self._agent, check_turn_id(turn_id))
        return TurnJob(job, lambda part: read(part.message), self._response, self._runtime)

    def __await__(self) -> Generator[Any, None, Self]:
        return self._described().__await__()

    async def _described(self) -> Self:
        self._description = (await self._runtime.agent_metadata(self._agent))["description"]
        return self

    @property
    def produced_message_types(self) -> Sequence[type[BaseChatMessage]]:
        """AgentChat's built-in types; only the host knows which of them the agent produces."""
        return (TextMessage, HandoffMessage, StopMessage, ToolCallSummaryMessage, MultiModalMessage)

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        """Send the messages to the hosted agent, and return its response."""
        turn = self._turn(messages)
        answer = await self._runtime.send_message(turn, self._agent, cancellation_token=cancellation_token)
        return self._response(answer)

    async def on_messages_stream(
        self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken
    ) -> AsyncGenerator[BaseAgentEvent | BaseChatMessage | Response]:
        """Send the messages to the hosted agent, and yield its events and then its response."""
        turn = self._turn(messages)
        async with self._runtime.stream(turn, self._agent, cancellation_token=cancellation_token) as parts:
            async for part in parts:
                yield read(part.message)
            answer = await parts.answer()
        yield self._response(answer)

    def _turn(self, messages: Sequence[BaseChatMessage]) -> ChatTurn | ChatTask:
        if self._turn_id is None:
            return ChatTurn(list(map(write, messages)), self._goes_on)
        return ChatTask.of(self._turn_id, messages, is_job=False)

    def _response(self, answer: ChatTurnAnswer) -> Response:
        self._goes_on = True
        inner = None if answer.inner_messages is None else list(map(read, answer.inner_messages))
        return Response(chat_message=read(answer.chat_message), inner_messages=inner)

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        """Reset the hosted agent for this conversation."""
        await self._control("reset", cancellation_token)
        self._goes_on = False

    async def on_pause(self, cancellation_token: CancellationToken) -> None:
        """Pause the hosted agent for this conversation."""
        await self._control("pause", cancellation_token)

    async def on_resume(self, cancellation_token: CancellationToken) -> None:
        """Resume the hosted agent for this conversation."""
        await self._control("resume", cancellation_token)

    async def _control(self, action: str, token: CancellationToken) -> None:
        await self._runtime.send_message(ChatControl(action), self._agent, cancellation_token=token)

    async def save_state(self) -> Mapping[str, Any]:
        """Return the agent's state as of its last successful turn. It doesn't wait for a running one."""
        saved = await self._runtime.agent_save_state(self._agent)
        if self._goes_on and not saved["begun"]:
            raise forgotten(self.name)
        state: Mapping[str, Any] = copied(saved["agent"])
        return state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a state that this class or the agent itself has saved."""
        await self._runtime.agent_load_state(self._agent, {"agent": copied(dict(state)), "begun": True})
        self._goes_on = True

    async def close(self) -> None:
        """Delete the conversation and its jobs."""
        await self._runtime.forget(self._agent)


def forgotten(name: str) -> StateError:
    """Return the error for a conversation that its caller has used, but its host doesn't have."""
    return StateError(
        f"{name!r} has forgotten the conversation: reset the team, or load its last state. It has expired, was deleted,"
        " or was lost with a process that has no store (setting `state`)"
    )


def _messages_of(task: object) -> Sequence[BaseChatMessage]:
    if isinstance(task, str):
        return [TextMessage(content=task, source="user")]
    messages: Sequence[Any] = task if isinstance(task, Sequence) else [task]
    if not all(isinstance(message, BaseChatMessage) for message in messages):
        raise TypeError(f"task={task!r:.80}: write a string, a chat message, or a list of chat messages")
    return messages
