"""Agents for the tests of ``zmqagents.drop_in``."""

from dataclasses import dataclass

from autogen_core import MessageContext, RoutedAgent, default_subscription, event, rpc


@dataclass
class News:
    text: str


@dataclass
class Question:
    text: str


@default_subscription
class Reader(RoutedAgent):
    def __init__(self, on_news):
        super().__init__("Reads")
        self._on_news = on_news

    @event
    async def on_news(self, message: News, ctx: MessageContext) -> None:
        self._on_news(message.text)

    @rpc
    async def on_question(self, message: Question, ctx: MessageContext) -> Question:
        return Question(f"{self.id.type}: {message.text}")
