"""Reads the messages of a conversation's history in forms that are easy to compare."""

from tests.support.clusters import within
from zmqagents.conversations import Conversation, host


async def chat_with(runtime, agent, **options):
    await host(runtime, agent, name="shop", **options)
    return Conversation(runtime, "shop", "ann")


def outline_of(message):
    if message.kind == "tool":
        return f"{message.name}: {message.result}" if message.has_result else f"{message.name}?"
    return message.text if message.kind == "text" else f"({message.text})"


async def outlines(chat):
    """A list for each turn, of ``text``, ``(reasoning)``, ``tool: result`` and ``unfinished tool?``."""
    return [list(map(outline_of, entry.messages)) for entry in (await chat.history())[1::2]]


async def dialogue(chat):
    """The speakers and messages of the last turn."""
    return [(one.source, outline_of(one)) for one in (await chat.history())[-1].messages]


async def recorded(chat, text="Go", **given):
    """Take a turn, and return its outline."""
    await within((await chat.submit(text, **given)).result())
    return (await outlines(chat))[-1]
