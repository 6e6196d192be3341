"""Agents for the tests of events that must not be lost."""

from __future__ import annotations

from dataclasses import dataclass, replace

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, message_handler, type_subscription

from tests.unit.runtime.durable.workers import gates, started
from zmqagents import concurrency, persistent

DESK, BOOK, NOTES = AgentId("desk", "1"), AgentId("book", "1"), TopicId("notes", "1")


@dataclass
class Note:
    number: int
    gate: str = ""
    """The subscriber waits for it."""
    desk_gate: str = ""
    copies: int = 1


class Numbers(RoutedAgent):
    def __init__(self):
        super().__init__("Its state is a list of numbers")
        self.numbers = []

    async def save_state(self):
        return {"numbers": [object() if number == 666 else number for number in self.numbers]}

    async def load_state(self, state):
        self.numbers = state["numbers"]


class Desk(Numbers):
    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        for _ in range(message.copies):
            await self.publish_message(replace(message, desk_gate=""), NOTES)
        if message.desk_gate:
            await gates[message.desk_gate].wait()
        self.numbers.append(message.number)


@type_subscription("notes")
class Book(Numbers):
    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        started.append(message.number)
        if message.number < 0 and started.count(message.number) == 1:
            raise ValueError("negative")
        if message.gate:
            await gates[message.gate].wait()
        self.numbers.append(message.number)


@type_subscription("notes")
@concurrency(per_agent=1)
class SerialBook(Book):
    pass


@type_subscription("notes")
@persistent(False)
class Mailer(Book):
    pass
