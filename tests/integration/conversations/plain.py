"""The smallest framework: an agent is a coroutine function of the turn, and its state the list of what it was told."""

import asyncio
from dataclasses import dataclass, field

from zmqagents.conversations import Adapter, Resource, TextDelta, TurnResponse, TurnResult


async def echo(turn):
    """Repeats all that it was told, word by word."""
    words = [*(turn.state or []), turn.input.text]
    for word in words:
        await turn.emit(TextDelta(word))
    return " ".join(words)


@dataclass(eq=False)
class Connection:
    closed: asyncio.Event = field(default_factory=asyncio.Event)

    async def close(self):
        self.closed.set()


@dataclass(eq=False)
class PlainAgent:
    respond: object = echo
    """Takes the ``TurnContext``, and returns a text or a ``TurnResponse``."""
    name: str = "plain"
    connections: tuple = ()


class PlainAdapter(Adapter):
    @classmethod
    def accepts(cls, agent):
        return isinstance(agent, PlainAgent)

    async def run(self, turn):
        response = await self.agent.respond(turn)
        state = [*(turn.state or []), turn.input.text]
        return TurnResult(state, TurnResponse(response) if isinstance(response, str) else response)

    def resources(self):
        return [Resource(connection, connection.close) for connection in self.agent.connections]


class KeepingAdapter(PlainAdapter):
    """Its state also has what the agent has appended to ``turn.remembered``, and it can keep that after a stop."""

    can_keep = can_edit_arguments = True

    async def run(self, turn):
        turn.remembered = []
        response = await self.agent.respond(turn)
        return TurnResult(await self.stopped(turn), TurnResponse(response) if isinstance(response, str) else response)

    async def stopped(self, turn):
        return [*(turn.state or []), *filter(None, [turn.input.text]), *getattr(turn, "remembered", ())]
