"""AgentChat agents and teams that live in one process and take part in the teams of others.

In the process where the agent is::

    await host(runtime, AssistantAgent("writer", model_client))

In any other, as a participant like any::

    team = RoundRobinGroupChat([await RemoteAgent(runtime, "writer"), critic], max_turns=4)

Each ``RemoteAgent`` has a *conversation* of its own: one Core agent in the hosting process, whose key names it. What
was said before stays there; a turn carries only what is new.
"""

from __future__ import annotations

import asyncio
import copy
import logging
import uuid
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Generator, Mapping, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeAlias

try:
    from autogen_agentchat.agents import BaseChatAgent
    from autogen_agentchat.base import ChatAgent, Response, TaskResult, Team
    from autogen_agentchat.messages import (
        BaseAgentEvent,
        BaseChatMessage,
        BaseMessage,
        HandoffMessage,
        MultiModalMessage,
        StopMessage,
        TextMessage,
        ToolCallSummaryMessage,
    )
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; install it: pip install 'zmqagents[agentchat]'", name=error.name) from error
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, rpc
from typing_extensions import Self

from zmqagents.errors import SerializationError, StateError
from zmqagents.protocol.wire.ids import ChainId
from zmqagents.runtime.agents.context import current_chain
from zmqagents.runtime.messaging.streaming import send_part
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.serialization.names import class_key, loaded_subclass

logger = logging.getLogger("zmqagents")

Participant: TypeAlias = ChatAgent | Team


# -- what they say to each other ---------------------------------------------------------------------------------------

Written: TypeAlias = tuple[str, str]
"""A message of AgentChat: the key of its class, and its JSON. Much cheaper than to have its fields looked through."""


def _write(message: BaseMessage) -> Written:
    return class_key(type(message)), message.model_dump_json(round_trip=True, warnings=False)


def _read(written: Written) -> Any:
    key, text = written
    cls = loaded_subclass(BaseMessage, key)
    if cls is None:
        raise SerializationError(f"the message class {key!r} is unknown in this process: import the module that has it")
    return cls.model_validate_json(text)


@dataclass
class ChatTurn:
    """Asks for the next answer in a conversation."""

    messages: list[Written]
    """Those since the last turn."""
    goes_on: bool
    """Whether there was a turn before."""


@dataclass
class ChatTurnPart:
    """What an agent says or does before it answers."""

    message: Written


@dataclass
class ChatTurnAnswer:
    """The answer of an agent."""

    chat_message: Written
    inner_messages: list[Written] | None


@dataclass
class ChatControl:
    """``reset``, ``pause`` or ``resume``."""

    action: str


# -- where the agent is ------------------------------------------------------------------------------------------------


async def host(runtime: ZmqAgentRuntime, agent: Participant | Callable[[], Participant]) -> None:
    """Let the teams of other processes have this AgentChat agent or team, by its name, as a ``RemoteAgent``.

    One object takes part in one conversation at a time: its state is changed in between, and others wait. Pass a
    function that makes a new one each time, and conversations go on at once. Several processes may host the same name,
    and share its conversations. With a state store, conversations survive the process.
    """
    if isinstance(agent, ChatAgent | Team):
        seat = Seat(agent, is_shared=True)
        await Chat.register(runtime, agent.name, lambda: Chat(seat))
        return
    if not callable(agent):
        raise TypeError(f"host() takes an AgentChat agent, a team, or a function that makes one, not {agent!r:.80}")
    first = agent()
    if not isinstance(first, ChatAgent | Team):
        raise TypeError(f"the function given to host() has to return an AgentChat agent or a team, not {first!r:.80}")
    unused = [first]
    await Chat.register(runtime, first.name, lambda: Chat(Seat(unused.pop() if unused else agent())))


class Seat:
    """An agent or team, and the conversation that it is in."""

    def __init__(self, agent: Participant, *, is_shared: bool = False) -> None:
        self.agent = agent
        self.is_shared = is_shared
        self._turn = asyncio.Lock()
        self._change = asyncio.Lock()
        """Held while the agent's state is read or exchanged, which may take a while."""
        self._chat: Chat | None = None
        self._chain: ChainId | None = None
        """That of the turn that the agent takes now."""
        self._initial: Mapping[str, Any] | None = None
        """The state with which conversations begin."""

    def has(self, chat: Chat) -> bool:
        """Whether the agent is in that conversation, and has its state."""
        return self._chat is chat

    @asynccontextmanager
    async def taken_by(self, chat: Chat) -> AsyncIterator[Participant]:
        """The agent, in that conversation, once no other has it.

        Raises RuntimeError if that would never be, because the agent waits for who asks.
        """
        chain = current_chain()
        if chain is not None and chain == self._chain:
            raise RuntimeError(
                f"{self.agent.name!r} is asked by what it waits for itself, and could never answer: give host() a"
                " function that makes an agent for each conversation"
            )
        async with self._turn:
            self._chain = chain
            try:
                async with self._change:
                    if self._chat is not chat:
                        await self._change_to(chat)
                yield self.agent
            finally:
                self._chain = None

    async def _change_to(self, chat: Chat) -> None:
        agent, before = self.agent, self._chat
        if self._initial is None:
            self._initial = await self._saved()
            if chat.state is None:  # the first conversation of a new agent
                self._chat = chat
                return
        if before is not None:
            before.state = await self._saved()
            if before.is_paused:
                await control(agent, "resume", CancellationToken())
        self._chat = None  # if what follows fails, the agent has nobody's state
        await control(agent, "reset", CancellationToken())
        await agent.load_state(copy.deepcopy(self._initial if chat.state is None else chat.state))
        if chat.is_paused:
            await control(agent, "pause", CancellationToken())
        self._chat = chat

    async def state_of(self, chat: Chat) -> Mapping[str, Any]:
        """The agent's state in that conversation."""
        async with self._change:
            if self._chat is chat:
                return await self._saved()
            if chat.state is not None:
                return chat.state
        async with self.taken_by(chat):
            return await self._saved()

    async def _saved(self) -> Mapping[str, Any]:
        """The agent's state, apart from the agent: it may have given lists that it still appends to."""
        return copy.deepcopy(await self.agent.save_state())

    def leave(self, chat: Chat) -> None:
        """The conversation is to go on with ``chat.state``."""
        if self._chat is chat:
            self._chat = None


class Chat(RoutedAgent):
    """One conversation with a hosted agent."""

    def __init__(self, seat: Seat) -> None:
        super().__init__(seat.agent.description)
        self._seat = seat
        self.state: Mapping[str, Any] | None = None
        """That of the agent, while it is in another conversation; None before the first turn."""
        self.is_paused = False
        self._begun = False

    @rpc
    async def on_turn(self, message: ChatTurn, ctx: MessageContext) -> ChatTurnAnswer:
        """Let the agent answer; what it does meanwhile goes ahead in parts."""
        if message.goes_on and not self._begun:
            raise StateError(_forgotten(self.id.type))
        async with self._seat.taken_by(self) as agent:
            self._begun = True
            messages = list(map(_read, message.messages))
            if isinstance(agent, Team):
                return await _ask_team(agent, messages, ctx.cancellation_token)
            return await _ask_agent(agent, messages, ctx.cancellation_token)

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, and remembers the conversation."""
        async with self._seat.taken_by(self) as agent:
            self._begun = True
            result = await agent.run(task=message, cancellation_token=ctx.cancellation_token)
            return result.messages[-1].to_text()

    @rpc
    async def on_control(self, message: ChatControl, ctx: MessageContext) -> None:
        """Reset, pause or resume the agent. The latter two don't wait for its turn to end."""
        if message.action == "reset" or not self._seat.has(self):
            async with self._seat.taken_by(self) as agent:
                await control(agent, message.action, ctx.cancellation_token)
        else:
            await control(self._seat.agent, message.action, ctx.cancellation_token)
        self.is_paused = message.action == "pause"

    async def save_state(self) -> Mapping[str, Any]:
        """The state of the agent in this conversation."""
        return {"agent": dict(await self._seat.state_of(self)), "begun": self._begun}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Go on from a saved state."""
        self._seat.leave(self)
        self.state, self._begun = state["agent"], state["begun"]

    async def close(self) -> None:
        """The conversation has ended here; an agent that was made for it ends, too."""
        if not self._seat.is_shared and isinstance(self._seat.agent, ChatAgent):
            await self._seat.agent.close()


def _forgotten(name: str) -> str:
    return (
        f"{name!r} has forgotten the conversation, since its process was restarted: reset the team, or"
        " load its last state. With the setting `state`, the process would keep conversations"
    )


async def control(agent: Participant, action: str, token: CancellationToken) -> None:
    """Reset, pause or resume an agent or a team."""
    if isinstance(agent, Team):
        await {"reset": agent.reset, "pause": agent.pause, "resume": agent.resume}[action]()
    else:
        await {"reset": agent.on_reset, "pause": agent.on_pause, "resume": agent.on_resume}[action](token)


async def _ask_agent(agent: ChatAgent, messages: Sequence[BaseChatMessage], token: CancellationToken) -> ChatTurnAnswer:
    answer = None
    async with aclosing(agent.on_messages_stream(messages, token)) as stream:
        async for message in stream:
            if isinstance(message, Response):
                answer = message
            else:
                await send_part(ChatTurnPart(_write(message)))
    if answer is None:
        raise RuntimeError(f"{agent.name} has not answered: its on_messages_stream has to end with a Response")
    inner = None if answer.inner_messages is None else list(map(_write, answer.inner_messages))
    return ChatTurnAnswer(_write(answer.chat_message), inner)


async def _ask_team(team: Team, messages: Sequence[BaseChatMessage], token: CancellationToken) -> ChatTurnAnswer:
    """The team's last message is its answer."""
    said: list[BaseAgentEvent | BaseChatMessage] = []
    last: BaseChatMessage | None = None  # not sent ahead, as it may be the answer
    stream = team.run_stream(task=messages or None, cancellation_token=token, output_task_messages=False)
    async with aclosing(stream):
        async for message in stream:
            if isinstance(message, TaskResult):
                said = list(message.messages)
                continue
            if last is not None:
                await send_part(ChatTurnPart(_write(last)))
                last = None
            if isinstance(message, BaseChatMessage):
                last = message
            else:
                await send_part(ChatTurnPart(_write(message)))
    answer = next((message for message in reversed(said) if isinstance(message, BaseChatMessage)), None)
    if answer is None:
        raise RuntimeError(f"team {team.name} has ended without a message: check its termination condition")
    return ChatTurnAnswer(_write(answer), [_write(message) for message in said if message is not answer])


# -- where the team is -------------------------------------------------------------------------------------------------


class RemoteAgent(BaseChatAgent):
    """An agent or team that another process hosts under this name. It takes part in any team, or answers by ``run``.

    ``await RemoteAgent(...)`` asks its host for the description, from which some teams choose who speaks next; it
    raises what a call does if nobody hosts the name. Without ``await``, the description only has the name.
    ``conversation`` names one to go on with; by default, each object begins its own. ``close`` ends it.

    Of a hosted team, others hear the last message. If an agent makes messages of other than AgentChat's own types, pass
    these to the team, as ``custom_message_types``.
    """

    def __init__(self, runtime: ZmqAgentRuntime, name: str, *, conversation: str | None = None) -> None:
        super().__init__(name, f"The agent {name}")
        self._runtime = runtime
        self._agent = AgentId(name, conversation or uuid.uuid4().hex)
        self._goes_on = False

    def __await__(self) -> Generator[Any, None, Self]:
        return self._described().__await__()

    async def _described(self) -> Self:
        self._description = (await self._runtime.agent_metadata(self._agent))["description"]
        return self

    @property
    def produced_message_types(self) -> Sequence[type[BaseChatMessage]]:
        """AgentChat's own: which of them the agent makes is known there."""
        return (TextMessage, HandoffMessage, StopMessage, ToolCallSummaryMessage, MultiModalMessage)

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        """See ChatAgent."""
        turn = ChatTurn(list(map(_write, messages)), self._goes_on)
        answer = await self._runtime.send_message(turn, self._agent, cancellation_token=cancellation_token)
        return self._response(answer)

    async def on_messages_stream(
        self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken
    ) -> AsyncGenerator[BaseAgentEvent | BaseChatMessage | Response, None]:
        """See ChatAgent."""
        turn = ChatTurn(list(map(_write, messages)), self._goes_on)
        async with self._runtime.stream(turn, self._agent, cancellation_token=cancellation_token) as parts:
            async for part in parts:
                yield _read(part.message)
            answer = await parts.answer()
        yield self._response(answer)

    def _response(self, answer: ChatTurnAnswer) -> Response:
        self._goes_on = True
        inner = None if answer.inner_messages is None else list(map(_read, answer.inner_messages))
        return Response(chat_message=_read(answer.chat_message), inner_messages=inner)

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        """See ChatAgent."""
        await self._control("reset", cancellation_token)
        self._goes_on = False

    async def on_pause(self, cancellation_token: CancellationToken) -> None:
        """See ChatAgent."""
        await self._control("pause", cancellation_token)

    async def on_resume(self, cancellation_token: CancellationToken) -> None:
        """See ChatAgent."""
        await self._control("resume", cancellation_token)

    async def _control(self, action: str, token: CancellationToken) -> None:
        await self._runtime.send_message(ChatControl(action), self._agent, cancellation_token=token)

    async def save_state(self) -> Mapping[str, Any]:
        """The state of the agent, as it would save it in this process."""
        saved = await self._runtime.agent_save_state(self._agent)
        if self._goes_on and not saved["begun"]:
            raise StateError(_forgotten(self.name))
        state: Mapping[str, Any] = saved["agent"]
        return state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Go on from what ``save_state`` gave, here or of the agent itself."""
        await self._runtime.agent_load_state(self._agent, {"agent": state, "begun": True})
        self._goes_on = True

    async def close(self) -> None:
        """End the conversation: its host forgets it."""
        await self._runtime.forget(self._agent)
