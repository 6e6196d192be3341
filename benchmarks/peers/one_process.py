"""Work within one process, as in a script; option ``runtime``: ``"autogen"`` or ``"zmqagents"``.

Each measurement has a new runtime, so that none pays for the agents or the grown state of an earlier one.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import logging
import os
import secrets
import sqlite3
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager
from functools import partial
from typing import Any, TypeAlias

from autogen_core import (
    AgentId,
    AgentRuntime,
    MessageContext,
    RoutedAgent,
    SingleThreadedAgentRuntime,
    TypeSubscription,
    message_handler,
)
from pydantic import BaseModel

from benchmarks import load
from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents import ZmqAgentRuntime

from .agents import ECHO, EVENT, NEWS, Ask, Echo, News, listener_type
from .base import Adapter, Address, Side
from .messages import Chat, message_named

Work: TypeAlias = Callable[[], Awaitable[object]]

_WARM_RUNS = 3  # they create the agents, and fill the caches
_ASK = Ask(EVENT.text)
_READER = AgentId("reader", "default")
_HISTORY = AgentId("history", "default")
_WORDS = "Where is my order, and when will it come? " * 5
_ENTRY_BYTES = 250  # of a message in a history, as JSON
_CONTENT_CHARACTERS = 192


class Document(BaseModel):
    """Data of any type."""

    data: dict[str, Any]


class Reader(RoutedAgent):
    """Takes large messages."""

    def __init__(self) -> None:
        super().__init__("Reads")

    @message_handler
    async def on_large(self, message: Chat | Document, ctx: MessageContext) -> None:
        """Do nothing."""


class Subscriber(RoutedAgent):
    """Reports each event."""

    def __init__(self, report: Callable[[], None]) -> None:
        super().__init__("Subscribes")
        self._report = report

    @message_handler
    async def on_news(self, message: News, ctx: MessageContext) -> None:
        """Handle one event."""
        self._report()


class History(RoutedAgent):
    """Keeps a chat as its state."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__("Keeps a chat")
        self._numbers = itertools.count()
        self._entries = [self._new_entry() for _ in range(size_bytes // _ENTRY_BYTES)]

    def _new_entry(self) -> dict[str, Any]:
        content = f"{next(self._numbers)}: {_WORDS}"[:_CONTENT_CHARACTERS]
        return {"role": "user", "content": content, "tokens": 40, "tags": ["chat"]}

    @message_handler
    async def on_change(self, message: Ask, ctx: MessageContext) -> int:
        """Make the change that the message names, and return the chat's length."""
        if message.text == "append":
            self._entries.append(self._new_entry())
        elif message.text == "window":
            self._entries.append(self._new_entry())
            del self._entries[0]
        elif message.text == "rewrite":
            for entry in self._entries:
                entry["tokens"] += 1
        elif message.text != "read":
            raise BenchError(f"{message.text!r} is not a change")
        return len(self._entries)

    async def save_state(self) -> Mapping[str, Any]:
        """The chat, without a copy."""
        return {"entries": self._entries}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the state."""
        self._entries = state["entries"]


@contextmanager
def _logging_at_info() -> Iterator[None]:
    """Format and write every record, to nowhere."""
    logging.basicConfig(level=logging.INFO, filename=os.devnull, force=True)
    try:
        yield
    finally:
        logging.basicConfig(level=logging.WARNING, force=True)


@contextmanager
def _saving_by_hand(runtime: AgentRuntime, call: Work, path: str) -> Iterator[Work]:
    """Yield work that makes the call, and then commits the history's state as durably as zmqagents does."""

    async def call_and_save() -> None:
        await call()
        state = json.dumps(await runtime.agent_save_state(_HISTORY))
        database.execute("REPLACE INTO states VALUES (?, ?)", (str(_HISTORY), state))

    with closing(sqlite3.connect(path, autocommit=True)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("CREATE TABLE states (agent TEXT PRIMARY KEY, state TEXT)")
        yield call_and_save


async def _cpu_us(work: Work, seconds: float, most_runs: float = float("inf")) -> float:
    """Repeat the work for that long, and return the CPU time of each run in microseconds."""
    gc.collect()  # the runtime of the previous measurement
    for _ in range(_WARM_RUNS):
        await asyncio.wait_for(work(), load.CALL_TIMEOUT_S)
    runs = 0
    until_s = time.monotonic() + seconds
    before_s = time.process_time()
    while not runs or (runs < most_runs and time.monotonic() < until_s):
        await work()
        runs += 1
    return (time.process_time() - before_s) / runs * 1e6


class Script(Side):
    """Each command does one thing at a time, and returns its CPU time in microseconds."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own = (self.call, self.call_new_agent, self.send_chat, self.send_logged_rows, self.publish, self.change_state)
        return super().commands() | {command.__name__: command for command in own}

    async def start(self, address: Address) -> Address:
        """See Side."""
        return address

    @asynccontextmanager
    async def _running(self, state: str | None = None) -> AsyncIterator[AgentRuntime]:
        if self.options["runtime"] == "zmqagents":
            async with ZmqAgentRuntime(cluster=f"bench-{secrets.token_hex(4)}", state=state) as own:
                yield own
            return
        autogen = SingleThreadedAgentRuntime()
        autogen.start()
        try:
            yield autogen
        finally:
            await autogen.close()

    async def call(self, seconds: float) -> float:
        """Call an agent that exists."""
        async with self._running() as runtime:
            await Echo.register(runtime, ECHO.type, Echo)
            return await _cpu_us(lambda: runtime.send_message(_ASK, ECHO), seconds)

    async def call_new_agent(self, seconds: float) -> float:
        """Make a call that creates its agent."""
        agents = (AgentId(ECHO.type, str(number)) for number in itertools.count())
        async with self._running() as runtime:
            await Echo.register(runtime, ECHO.type, Echo)
            return await _cpu_us(lambda: runtime.send_message(_ASK, next(agents)), seconds)

    async def send_chat(self, seconds: float) -> float:
        """Make a call with a chat."""
        return await self._send(message_named("chat"), seconds)

    async def send_logged_rows(self, seconds: float, count: int) -> float:
        """Make a call with that many rows, which both runtimes log."""
        rows = [{"id": number, "name": "item", "stock": 3, "price": 1.5, "is_new": True} for number in range(count)]
        with _logging_at_info():
            return await self._send(Document(data={"rows": rows}), seconds)

    async def _send(self, message: Chat | Document, seconds: float) -> float:
        async with self._running() as runtime:
            await Reader.register(runtime, _READER.type, Reader)
            return await _cpu_us(lambda: runtime.send_message(message, _READER), seconds)

    async def publish(self, seconds: float, subscribers: int) -> float:
        """Publish an event, and wait until all its subscribers have handled it."""
        deliveries = itertools.count(1)
        handled = asyncio.Event()

        def report() -> None:
            if next(deliveries) % subscribers == 0:
                handled.set()

        async def deliver() -> None:
            await runtime.publish_message(EVENT, NEWS)
            await handled.wait()
            handled.clear()

        async with self._running() as runtime:
            for index in range(subscribers):
                await Subscriber.register(runtime, listener_type(index), lambda: Subscriber(report))
                await runtime.add_subscription(TypeSubscription(NEWS.type, listener_type(index)))
            return await _cpu_us(deliver, seconds)

    async def change_state(self, seconds: float, change: str, size_bytes: int) -> float:
        """Call a ``History`` that is persisted in SQLite."""
        most_runs = size_bytes / _ENTRY_BYTES / 10  # appending adds at most a tenth to the state
        with tempfile.TemporaryDirectory(prefix="zmqagents-bench-") as folder:
            async with self._running(f"sqlite://{folder}/states.db") as runtime:
                await History.register(runtime, _HISTORY.type, lambda: History(size_bytes))
                call = partial(runtime.send_message, Ask(change), _HISTORY)
                if isinstance(runtime, ZmqAgentRuntime):
                    return await _cpu_us(call, seconds, most_runs)
                with _saving_by_hand(runtime, call, f"{folder}/states.db") as call_and_save:
                    return await _cpu_us(call_and_save, seconds, most_runs)


ADAPTER = Adapter(Script)
