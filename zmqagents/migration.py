"""Adapters that put AutoGen agents into Microsoft Agent Framework workflows, and vice versa.

They let a team migrate one agent at a time. Each takes a local agent or a ``RemoteAgent``::

    team = RoundRobinGroupChat([writer, TeamParticipant(new_editor)], max_turns=4)
    workflow = SequentialBuilder(participants=[WorkflowParticipant(writer), new_editor]).build()

Only text crosses between the frameworks: tool calls stay with their agent, and images become placeholders.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from typing import Any

from zmqagents._extras import importing_extra

with importing_extra("agentchat", "agent-framework"):
    from agent_framework import (
        AgentResponse,
        AgentResponseUpdate,
        AgentSession,
        Content,
        Message,
        SupportsAgentRun,
    )
    from autogen_agentchat.agents import BaseChatAgent
    from autogen_agentchat.base import ChatAgent, Response
    from autogen_agentchat.messages import (
        BaseAgentEvent,
        BaseChatMessage,
        ModelClientStreamingChunkEvent,
        TextMessage,
    )
from autogen_core import CancellationToken

from zmqagents._tasks import iterate_with, setting
from zmqagents.agent_framework import guardrails
from zmqagents.agent_framework.streams import Asked, StreamedAgent, as_stream, is_stream_optional
from zmqagents.agentchat.compat import ChatToken
from zmqagents.agentchat.seat import ChatSnapshot, Seat


class WorkflowParticipant(StreamedAgent):
    """Wraps an AgentChat agent as an Agent Framework agent.

    The agent's state is stored in the caller's session, so it can serve several sessions, one turn at a time.

    Args:
        agent: A local AgentChat agent, or a ``zmqagents.agentchat.RemoteAgent``.
    """

    def __init__(self, agent: ChatAgent) -> None:
        super().__init__(id=agent.name, name=agent.name, description=agent.description)
        self._agent = agent
        self._turn = asyncio.Lock()
        self._seat = Seat(agent, is_shared=True)

    async def _updates(self, asked: Asked, responses: list[AgentResponse[Any]]) -> AsyncIterator[AgentResponseUpdate]:
        """Yield the model's chunks, or else the whole response. AgentChat ignores the other arguments."""
        if "options" in asked.arguments:
            raise TypeError(f"{self.name!r} is an agent of AgentChat, which takes no options")
        inputs: list[BaseChatMessage] = [
            TextMessage(content=message.text, source=message.author_name or message.role)
            for message in asked.messages
            if message.text
        ]
        state = {} if asked.session is None else asked.session.state
        key, token, is_streamed = f"agentchat/{self.name}", ChatToken(), False
        async with self._turn:  # two runs of one session must not start from the same history
            history = ChatSnapshot(state.get(key), state.get(f"{key}/inner"))
            async with (
                self._seat.taken_by(history, token),
                aclosing(self._agent.on_messages_stream(inputs, token)) as messages,
            ):
                async for message in messages:
                    if isinstance(message, ModelClientStreamingChunkEvent):
                        is_streamed = True
                        yield self._update(message.content)
                    elif isinstance(message, Response):
                        text = message.chat_message.to_model_text()
                        if not is_streamed:
                            yield self._update(text)
                        responses.append(AgentResponse(messages=[Message("assistant", [text], author_name=self.name)]))
            state[key] = history.state
            if history.inner:
                state[f"{key}/inner"] = history.inner

    def _update(self, text: str) -> AgentResponseUpdate:
        return AgentResponseUpdate(contents=[Content.from_text(text)], role="assistant", author_name=self.name)


class TeamParticipant(BaseChatAgent):
    """Wraps an Agent Framework agent as a participant in an AgentChat team.

    AgentChat requires names to be identifiers, so "Research Agent" becomes ``Research_Agent``.

    Args:
        agent: A local Agent Framework agent, or a ``zmqagents.agent_framework.RemoteAgent``.
    """

    def __init__(self, agent: SupportsAgentRun) -> None:
        name = re.sub(r"\W", "_", agent.name or agent.id)
        super().__init__(name, agent.description or f"The agent {name}")
        guardrails.install_patches()
        self._agent = agent
        self._session = agent.create_session()

    @property
    def produced_message_types(self) -> Sequence[type[BaseChatMessage]]:
        """The one type of message that it produces, ``TextMessage``."""
        return (TextMessage,)

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        """Run the agent on the messages, and return its response."""
        with _cancelled_by(cancellation_token):
            return self._response(await self._agent.run(_to_framework(messages), session=self._session))

    async def on_messages_stream(
        self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken
    ) -> AsyncGenerator[BaseAgentEvent | BaseChatMessage | Response]:
        """Run the agent on the messages, and yield its chunks of text and then its response."""
        with _cancelled_by(cancellation_token):
            # A team always calls this method, so the stream is not the application's choice.
            with setting(is_stream_optional, value=True):
                stream = await as_stream(self._agent.run(_to_framework(messages), stream=True, session=self._session))
            async with stream:
                async for update in iterate_with(is_stream_optional, value=True, items=stream):
                    if update.text:
                        yield ModelClientStreamingChunkEvent(content=update.text, source=self.name)
                response = await stream.get_final_response()
            yield self._response(response)

    def _response(self, response: AgentResponse[Any]) -> Response:
        return Response(chat_message=TextMessage(content=response.text, source=self.name))

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        """Start a new session."""
        del cancellation_token
        self._session = self._agent.create_session()

    async def save_state(self) -> Mapping[str, Any]:
        """Return the agent's session."""
        return {"session": self._session.to_dict()}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Resume a saved session."""
        self._session = AgentSession.from_dict(state["session"])


def _to_framework(messages: Sequence[BaseChatMessage]) -> list[Message]:
    return [Message("user", [message.to_model_text()], author_name=message.source) for message in messages]


@contextmanager
def _cancelled_by(token: CancellationToken) -> Iterator[None]:
    """Cancel the block's task when the token is cancelled, since Agent Framework has no such tokens."""
    task, is_over = asyncio.current_task(), False

    def stop() -> None:
        if task is not None and not is_over:
            task.cancel()

    token.add_callback(stop)
    try:
        yield
    finally:
        is_over = True
