"""Multi-agent design patterns, with a short sleep in place of each model call. They share no objects between agents.

Each agent type subscribes to the topic of its name and to its ``topics``. Each pattern publishes to ``result``.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, message_handler

MODEL_S = 0.05
ATTACHMENT = "x" * 1_400_000  # is fragmented, so that small messages can overtake it


@dataclass
class Note:
    text: str
    round: int = 0
    attachment: str = ""


@dataclass
class Floor:
    """A request to speak."""


class Role(RoutedAgent):
    topics = ()

    def __init__(self):
        super().__init__(type(self).__name__)
        self.notes = []

    async def say(self, topic, message):
        await self.publish_message(message, TopicId(topic, self.id.key))

    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> None:
        self.notes.append(message.text)
        await self.react(message)

    async def react(self, note):
        """Most roles do more than take a note."""


class Stage(Role):
    """Sequential workflow."""

    async def react(self, note):
        await asyncio.sleep(MODEL_S)
        following = {"outline": "draft", "draft": "proofread", "proofread": "result"}[self.id.type]
        await self.say(following, Note(f"{self.id.type}({note.text})"))


class Moderator(Role):
    """Group chat."""

    topics = ("chat",)

    async def react(self, note):
        if len(self.notes) == 7:
            await self.say("result", Note(", ".join(self.notes)))
        else:
            await self.say("poet" if len(self.notes) % 2 else "critic", Floor())


class Speaker(Role):
    topics = ("chat",)

    @message_handler
    async def on_floor(self, message: Floor, ctx: MessageContext) -> None:
        text = f"{self.id.type} after {len(self.notes)}"
        self.notes.append(text)
        await asyncio.sleep(MODEL_S)
        await self.say("chat", Note(text, attachment=ATTACHMENT))


class Desk(Role):
    """Handoffs: serves the first request if it is its own, and passes the conversation on."""

    async def react(self, note):
        await asyncio.sleep(MODEL_S)
        requests = note.text.split()
        if self.id.type == "triage":
            await self.say(requests[note.round] if note.round < len(requests) else "result", note)
            return
        receipt = await self.send_message(Note(requests[note.round]), AgentId("ledger", self.id.key))
        requests[note.round] = receipt.text
        await self.say("triage", Note(" ".join(requests), note.round + 1))


class Ledger(Role):
    @message_handler
    async def on_note(self, message: Note, ctx: MessageContext) -> Note:
        self.notes.append(message.text)
        return Note(f"{message.text}#{len(self.notes)}")


class Debater(Role):
    """Debate: revises its estimate when it has those of both others, which needs the question to come first."""

    topics = ("debate",)

    async def react(self, note):
        if note.round == 0:
            self.estimates = defaultdict(list)
            await self.say("debate", Note(str(int(note.text) * len(self.id.type)), 1))
            return
        others = self.estimates[note.round]
        others.append(int(note.text))
        if len(others) == 2:
            await asyncio.sleep(MODEL_S)
            await self.say("debate" if note.round < 3 else "judge", Note(str(sum(others) // 2), note.round + 1))


class Judge(Role):
    async def react(self, note):
        if len(self.notes) == 3:
            await self.say("result", Note(" ".join(sorted(self.notes))))


class Author(Role):
    """Reflection."""

    async def react(self, note):
        await asyncio.sleep(MODEL_S)
        if note.text == "approved":
            await self.say("result", Note(" + ".join(self.notes)))
        else:
            await self.say("reviewer", Note(" + ".join(self.notes)))


class Reviewer(Role):
    async def react(self, note):
        await asyncio.sleep(MODEL_S)
        missing = [wish for wish in ("tests", "docs") if wish not in note.text]
        await self.say("author", Note(missing[0] if missing else "approved"))


PROCESSES = (
    {"outline": Stage, "moderator": Moderator, "triage": Desk, "ledger": Ledger, "al": Debater, "author": Author},
    {"draft": Stage, "poet": Speaker, "refund": Desk, "bert": Debater, "reviewer": Reviewer},
    {"proofread": Stage, "critic": Speaker, "sale": Desk, "carola": Debater, "judge": Judge},
)


async def register(runtime, roles):
    for name, role in roles.items():
        await role.register(runtime, name, role)
        for topic in (name, *role.topics):
            await runtime.add_subscription(TypeSubscription(topic, name))
