"""What the workers of the soak host."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import BaseChatMessage, TextMessage
from autogen_core import CancellationToken, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

from tools.chaos_program.soak.settings import EXPIRE_S, FAILING_TEXT
from zmqagents import ZmqAgentRuntime, durable_sleep, persistent, send_part, step
from zmqagents.conversations import host

ANSWER = "word " * 200


@dataclass
class Deposit:
    """A call or a job for an account."""

    amount: int
    pause_s: float = 0.0
    tags: frozenset[str] = frozenset("abcdef")


@dataclass
class Booked:
    """An account's event."""

    amount: int


@type_subscription("bookings")
@persistent(expire_s=EXPIRE_S)
class Account(RoutedAgent):
    """Its jobs have steps, parts, a wait and an event."""

    def __init__(self) -> None:
        super().__init__("One user's account")
        self._balance = 0

    @rpc
    async def on_deposit(self, message: Deposit, ctx: MessageContext) -> int:
        """Returns the amount."""
        for name in ("check", "book"):
            await step(name, asyncio.sleep, 0)
            await send_part(name)
        if message.pause_s:
            await durable_sleep("clearing", message.pause_s)
        await self.publish_message(Booked(message.amount), TopicId("bookings", f"{self.id.key} ledger"))
        self._balance += message.amount
        return message.amount

    @event
    async def on_booked(self, message: Booked, ctx: MessageContext) -> None:
        """The account acts as a ledger."""
        self._balance += message.amount

    async def save_state(self) -> Mapping[str, Any]:
        """See Agent."""
        return {"balance": self._balance}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See Agent."""
        self._balance = state["balance"]


class Poet(BaseChatAgent):
    """Created for each conversation."""

    produced_message_types = (TextMessage,)

    def __init__(self) -> None:
        super().__init__("agentchat", "Answers at length")
        self._texts: list[str] = []

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        """See ChatAgent."""
        self._texts += [_answer(message.to_text()) for message in messages]
        return Response(chat_message=TextMessage(source=self.name, content=ANSWER))

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        """See ChatAgent."""
        self._texts = []

    async def save_state(self) -> Mapping[str, Any]:
        """See ChatAgent."""
        return {"texts": self._texts}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """See ChatAgent."""
        self._texts = state["texts"]


def _answer(text: str) -> str:
    if text == FAILING_TEXT:
        raise LookupError("this turn is meant to fail")
    return ANSWER


async def register(runtime: ZmqAgentRuntime, *, is_steady: bool) -> None:
    """The worker that restarts hosts no more frameworks than one, since importing them takes seconds."""
    await Account.register(runtime, "account", Account)
    await host(runtime, Poet, expire_s=EXPIRE_S)
    if is_steady:
        await host(runtime, _pydantic_agent(), name="pydantic", expire_s=EXPIRE_S)
        await host(runtime, _graph(), name="langgraph", expire_s=EXPIRE_S)


def _pydantic_agent() -> object:
    from pydantic_ai import Agent  # noqa: PLC0415
    from pydantic_ai.models.function import FunctionModel  # noqa: PLC0415

    async def stream(messages: list[Any], _info: object) -> AsyncIterator[str]:
        yield "Well, "
        yield _answer(messages[-1].parts[-1].content)

    return Agent(FunctionModel(stream_function=stream))


def _graph() -> object:
    from langgraph.graph import START, MessagesState, StateGraph  # noqa: PLC0415

    async def reply(state: MessagesState) -> dict[str, Any]:
        return {"messages": [("ai", _answer(state["messages"][-1].text))]}

    return StateGraph(MessagesState).add_node("reply", reply).add_edge(START, "reply").compile()
