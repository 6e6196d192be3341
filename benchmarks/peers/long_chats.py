"""What the contenders with long conversations and long turns share. Each runs its agent in the caller's process.

The texts are English, since PostgreSQL compresses large values.
"""

from __future__ import annotations

import functools
import itertools
import textwrap
import uuid
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pydoc_data.topics import topics
from random import Random
from typing import Any

from benchmarks.serving import Command
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation

from .base import Address, Side
from .zmqagents_runtime import make_runtime

NAME = "clerk"
TEXT_CHARS = 200
PAGE_CHARS = 10_000

_WORDS = " ".join(topics.values()).split()
texts = itertools.cycle(textwrap.wrap(" ".join(_WORDS), TEXT_CHARS))


@functools.cache
def page(number: int) -> str:
    """Return a tool's large result. Its words are drawn at random, so that no two pages share a passage."""
    return " ".join(Random(number).choices(_WORDS, k=PAGE_CHARS // 2))[:PAGE_CHARS]


def summary(calls: int, *, is_intact: bool = True) -> str:
    """Return the answer of a model that has read so many pages, and has found its prompt as expected or not."""
    return f"{calls} pages, {'intact' if is_intact else 'damaged'}"


class HostingSide(Side):
    """A side that may host agents."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        super().__init__(options, index)
        self.stack = AsyncExitStack()

    async def open_runtime(self, address: Address) -> ZmqAgentRuntime:
        """Start a runtime with the database as its store."""
        runtime = make_runtime({"settings": {"state": address["store"]}}, address)
        self.runtime = await self.stack.enter_async_context(runtime)
        return runtime

    async def stop(self) -> None:
        """Close what is on the stack."""
        await self.stack.aclose()


async def response_to(turn: Any) -> Any:
    """Read a submitted turn's parts, and return its response."""
    async for _part in turn.parts():
        pass
    return await turn.result()


class LongChat(HostingSide):
    """Takes the turns of one conversation at a time."""

    def __init__(self, options: Mapping[str, Any], index: int = 0) -> None:
        super().__init__(options, index)
        self.id, self.turns = uuid.uuid4().hex, 0

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"have_history": self.have_history, "take_turns": self.take_turns}
        return super().commands() | own

    async def have_history(self, least: int, most: int) -> None:
        """Make the conversation at least that many turns long. One with more than ``most`` is replaced first."""
        if self.turns > most or self.turns < least // 2:  # only a new one can be given its history quickly
            self.id, self.turns = uuid.uuid4().hex, 0
        await self.lengthen(least - self.turns)

    async def lengthen(self, count: int) -> None:
        """Add that many turns, which are not measured."""
        await self.take_turns(count)

    async def take_turns(self, count: int) -> None:
        """Take turns, and read their tokens."""
        for _ in range(count):
            await self.take_turn()
            self.turns += 1

    async def take_turn(self) -> None:
        """Take one turn. Raises BenchError if the model's prompt or the answer is wrong."""
        raise NotImplementedError

    async def submit(self) -> str:
        """Submit a question to the hosted agent, and return the answer."""
        turn = await Conversation(self.runtime, NAME, self.id).submit(next(texts))
        return str((await response_to(turn)).text)
