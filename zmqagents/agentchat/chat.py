"""The hosting side: one Core agent per conversation."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import astuple, replace
from functools import partial
from typing import Any, TypeVar

from autogen_agentchat.base import ChatAgent, Response, TaskResult, Team
from autogen_agentchat.messages import BaseAgentEvent, BaseChatMessage, ModelClientStreamingChunkEvent
from autogen_core import CancellationToken, MessageContext, rpc

from zmqagents.agentchat.compat import ChatToken, Participant
from zmqagents.agentchat.remote import forgotten
from zmqagents.agentchat.seat import History, Seat
from zmqagents.agentchat.wire import ChatControl, ChatTask, ChatTurn, ChatTurnAnswer, ChatTurnPart, Written, read, write
from zmqagents.config import Concurrency
from zmqagents.conversations.agent import HostedAgent
from zmqagents.conversations.hosting import check_per_agent, configured
from zmqagents.conversations.transcript import RecentTurns
from zmqagents.conversations.turn import Turn
from zmqagents.runtime.calls.streaming import send_part
from zmqagents.runtime.durable.scheduler.attempt import current_attempt
from zmqagents.runtime.limits.concurrency import concurrency, interleave
from zmqagents.runtime.runtime import ZmqAgentRuntime

T = TypeVar("T")


async def host(
    runtime: ZmqAgentRuntime,
    agent: Participant | Callable[[], Participant],
    *,
    per_agent: int | None = 1,
    per_process: int | None = None,
    per_cluster: int | None = None,
    max_queued: int | None = None,
    expire_s: float | None = None,
) -> None:
    """Serve an AgentChat agent or team under its name, for ``RemoteAgent``.

    Several processes can host the same name.

    Args:
        runtime: The runtime that hosts the conversations.
        agent: A factory, which creates an agent per conversation so that they run concurrently; or a single agent or
            team, which serves one conversation at a time.
        per_agent: Must be 1 or None: a conversation takes one turn at a time.
        per_process: The maximum number of concurrent turns in this process, as in ``@concurrency``.
        per_cluster: The maximum number of concurrent turns in all hosts together.
        max_queued: The maximum number of queued turns, as in ``@concurrency``.
        expire_s: Delete a conversation after it has been unused for this long.

    Raises:
        TypeError: ``agent`` is neither an agent or team, nor a function that returns one.
        ConfigError: A limit or ``expire_s`` is invalid.
    """
    check_per_agent(per_agent)
    limits = Concurrency(per_process=per_process, per_cluster=per_cluster, max_queued=max_queued)
    if isinstance(agent, ChatAgent | Team):
        cls, seat = configured(Chat, replace(limits, per_process=1), expire_s), Seat(agent, is_shared=True)
        await cls.register(runtime, agent.name, lambda: cls(seat))
        return
    if not callable(agent):
        raise TypeError(f"host() takes an AgentChat agent, a team, or a function that makes one, not {agent!r:.80}")
    cls, first = configured(Chat, limits, expire_s), agent()
    if not isinstance(first, ChatAgent | Team):
        raise TypeError(f"the function given to host() has to return an AgentChat agent or a team, not {first!r:.80}")
    unused = [first]
    await cls.register(runtime, first.name, lambda: cls(Seat(unused.pop() if unused else agent(), factory=agent)))


@concurrency(per_agent=1)
class Chat(HostedAgent):
    """One conversation with a hosted agent."""

    def __init__(self, seat: Seat) -> None:
        super().__init__(seat.agent.description)
        self._seat = seat
        self._history = History()
        self._recent = RecentTurns({})
        self._begun = False

    @rpc
    async def on_turn(self, message: ChatTurn, ctx: MessageContext) -> ChatTurnAnswer:
        """Let the agent respond; what it streams is sent as parts."""
        if message.goes_on and not self._begun:
            raise forgotten(self.id.type)
        return await self._take_turn(partial(_ask, message.messages), ctx.message_id, ctx)

    @rpc
    async def on_task(self, message: ChatTask, ctx: MessageContext) -> ChatTurnAnswer:
        """As ``on_turn``, once per id."""
        known = self._recent.response_to(message.id, message.digest)
        if known is not None:
            return ChatTurnAnswer(*known)
        answer = await self._take_turn(partial(_ask, message.messages), message.id, ctx)
        if not message.is_job:
            self._recent.add(message.id, message.digest, astuple(answer))
        return answer

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, and remembers the conversation."""
        return await self._take_turn(partial(_ask_for_text, message), ctx.message_id, ctx)

    async def _take_turn(
        self, ask: Callable[[Participant, ChatToken], Awaitable[T]], turn_id: str, ctx: MessageContext
    ) -> T:
        token, turn = ChatToken(), Turn(self.id.type, self.id.key, turn_id)
        try:
            async with self._seat.taken_by(self._history, token) as agent:
                answer = await token.run(turn, partial(ask, agent, token), ctx.cancellation_token)
        except RuntimeError as error:
            if current_attempt.get() is None or token.cause_of(error) is error:
                raise
            raise token.cause_of(error) from None  # so that Retry(on=...) matches
        self._begun = True
        return answer

    @rpc(match=lambda message, _: message.action == "reset")  # type: ignore[attr-defined]
    async def on_reset(self, message: ChatControl, ctx: MessageContext) -> None:
        """Reset the agent between turns."""
        async with self._seat.taken_by(self._history):
            await self._seat.control(self._history, message.action, ctx.cancellation_token)
        self._recent = RecentTurns({})

    @interleave
    @rpc(match=lambda message, _: message.action != "reset")  # type: ignore[attr-defined]
    async def on_control(self, message: ChatControl, ctx: MessageContext) -> None:
        """Pause or resume the agent, also during a turn."""
        if self._seat.has(self._history):
            await self._seat.control(self._history, message.action, ctx.cancellation_token)
        else:
            async with self._seat.taken_by(self._history):
                await self._seat.control(self._history, message.action, ctx.cancellation_token)

    async def save_state(self) -> Mapping[str, Any]:
        """The conversation as of its last successful turn."""
        state = {"agent": await self._seat.state_of(self._history), "begun": self._begun, **self._recent.state()}
        return {**state, "inner": self._history.inner} if self._history.inner else state

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        history = History(state["agent"], state.get("inner"))
        history.is_paused = self._history.is_paused
        self._history, self._begun, self._recent = history, state["begun"], RecentTurns(state)

    async def close(self) -> None:
        """The conversation leaves this process; an agent that was created for it is closed."""
        self._seat.leave(self._history)
        if not self._seat.is_shared and isinstance(self._seat.agent, ChatAgent):
            await self._seat.agent.close()


async def _ask(written: Sequence[Written], agent: Participant, token: CancellationToken) -> ChatTurnAnswer:
    messages = list(map(read, written))
    return await (_ask_team(agent, messages, token) if isinstance(agent, Team) else _ask_agent(agent, messages, token))


async def _ask_for_text(text: str, agent: Participant, token: CancellationToken) -> str:
    """The parts are the model's tokens."""
    answer = ""
    async with aclosing(agent.run_stream(task=text, cancellation_token=token)) as stream:
        async for message in stream:
            if isinstance(message, TaskResult):
                answer = message.messages[-1].to_text()
            elif isinstance(message, ModelClientStreamingChunkEvent):
                await send_part(message.content)
    return answer


async def _ask_agent(agent: ChatAgent, messages: Sequence[BaseChatMessage], token: CancellationToken) -> ChatTurnAnswer:
    answer = None
    async with aclosing(agent.on_messages_stream(messages, token)) as stream:
        async for message in stream:
            if isinstance(message, Response):
                answer = message
            else:
                await send_part(ChatTurnPart(write(message)))
    if answer is None:
        raise RuntimeError(f"{agent.name} did not respond: its on_messages_stream has to end with a Response")
    inner = None if answer.inner_messages is None else list(map(write, answer.inner_messages))
    return ChatTurnAnswer(write(answer.chat_message), inner)


async def _ask_team(team: Team, messages: Sequence[BaseChatMessage], token: CancellationToken) -> ChatTurnAnswer:
    """The team's last message is its response."""
    said: list[BaseAgentEvent | BaseChatMessage] = []
    last: BaseChatMessage | None = None  # not sent ahead, as it may be the answer
    stream = team.run_stream(task=messages or None, cancellation_token=token, output_task_messages=False)
    async with aclosing(stream):
        async for message in stream:
            if isinstance(message, TaskResult):
                said = list(message.messages)
                continue
            if last is not None:
                await send_part(ChatTurnPart(write(last)))
                last = None
            if isinstance(message, BaseChatMessage):
                last = message
            else:
                await send_part(ChatTurnPart(write(message)))
    answer = next((message for message in reversed(said) if isinstance(message, BaseChatMessage)), None)
    if answer is None:
        raise RuntimeError(f"team {team.name} has ended without a message: check its termination condition")
    return ChatTurnAnswer(write(answer), [write(message) for message in said if message is not answer])
