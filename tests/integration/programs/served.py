"""An application for ``zmqagents run``, and the agent that blocking clients call. Files gate its slow handlers."""

# ruff: noqa: ASYNC110, ASYNC220, ASYNC240

import asyncio
import ctypes
import os
import subprocess
from dataclasses import dataclass
from pathlib import Path

from autogen_core import MessageContext, RoutedAgent, message_handler, type_subscription

from zmqagents import ZmqAgentRuntime, send_part


@dataclass
class Hold:
    """The handler creates the file, and runs until it is deleted. If cancelled, it deletes the file itself."""

    path: str


@dataclass
class Freeze:
    """The handler starts a child process, creates the file, and never releases the GIL."""

    path: str


@type_subscription("numbers")
class Clerk(RoutedAgent):
    def __init__(self):
        super().__init__("adds numbers")
        self.total = 0

    @message_handler
    async def on_number(self, message: int, ctx: MessageContext) -> int:
        if message < 0:
            raise ValueError("negative")
        self.total += message
        return self.total

    @message_handler
    async def on_text(self, message: str, ctx: MessageContext) -> dict:
        for word in message.split():
            await send_part(word)
        config = self.runtime.config
        return {"pid": os.getpid(), "drain_s": config.drain_timeout_s, "weight": config.weight}

    @message_handler
    async def on_hold(self, message: Hold, ctx: MessageContext) -> int:
        path = Path(message.path)
        path.touch()
        try:
            await send_part("holding")
            while path.exists():
                await asyncio.sleep(0.01)
        finally:
            path.unlink(missing_ok=True)
        return os.getpid()

    @message_handler
    async def on_freeze(self, message: Freeze, ctx: MessageContext) -> None:
        self.child = subprocess.Popen(["sleep", "300"])
        Path(message.path).touch()
        ctypes.PyDLL(None).sleep(300)

    async def save_state(self):
        return {"total": self.total}

    async def load_state(self, state):
        self.total = state["total"]


async def setup(runtime):
    await Clerk.register(runtime, "clerk", Clerk)
    yield
    Path(f"cleaned-{os.getpid()}").touch()


def heavy_runtime(**settings):
    return ZmqAgentRuntime(weight=300, **settings)
