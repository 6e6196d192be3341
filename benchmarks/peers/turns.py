"""The agent whose turns every contender hosts and measures: it repeats the last message."""

from __future__ import annotations

from collections.abc import Sequence

from autogen_agentchat.agents import BaseChatAgent
from autogen_agentchat.base import Response
from autogen_agentchat.messages import BaseChatMessage, TextMessage
from autogen_core import CancellationToken

NAME = "repeater"


class Repeater(BaseChatAgent):
    """Uses no CPU time, like a model on another machine."""

    def __init__(self) -> None:
        super().__init__(NAME, "Repeats what was said")

    @property
    def produced_message_types(self) -> Sequence[type[BaseChatMessage]]:
        """See ChatAgent."""
        return (TextMessage,)

    async def on_messages(self, messages: Sequence[BaseChatMessage], cancellation_token: CancellationToken) -> Response:
        """See ChatAgent."""
        return Response(chat_message=TextMessage(content=messages[-1].to_text(), source=NAME))

    async def on_reset(self, cancellation_token: CancellationToken) -> None:
        """See ChatAgent."""


async def ask(agent: BaseChatAgent, text: str) -> str:
    """One turn."""
    response = await agent.on_messages([TextMessage(content=text, source="user")], CancellationToken())
    return response.chat_message.to_text()
