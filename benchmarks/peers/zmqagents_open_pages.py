"""zmqagents: idle pages that each follow the changes of a stored conversation, which has a turn and a title."""

from __future__ import annotations

import asyncio
import uuid

import psutil

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents import conversations
from zmqagents.conversations import Conversation

from .base import LOCALHOST, Adapter, Address, Caller, Server
from .databases import Database
from .http_readers import NAME, REQUESTS_AT_ONCE
from .zmqagents_runtime import make_runtime
from .zmqagents_tokens import TokenGateway

IDLE_S = 0.5
_CHANGED = b"event: changed"


async def _answer(text: str) -> str:
    return text


class PageHost(Server):
    """The worker."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"create": self.create, "rename": self.rename, "loads": self.loads}
        return super().commands() | own

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address["store"]}}, address)
        await conversations.host(
            self._runtime, _answer, name=NAME, adapter=conversations.FunctionAdapter, idle_s=IDLE_S
        )
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def create(self, count: int) -> list[str]:
        """Store new conversations, and return their ids once all are unloaded."""
        ids = [uuid.uuid4().hex for _ in range(count)]

        async def create_some(some: list[str]) -> None:
            for chat in (Conversation(self._runtime, NAME, name) for name in some):
                await chat.send("What do you know about tea?")
                await chat.update(title="All about tea", metadata={"pinned": True})

        await asyncio.gather(*(create_some(ids[first::REQUESTS_AT_ONCE]) for first in range(REQUESTS_AT_ONCE)))
        while await self.loads():  # noqa: ASYNC110 - nothing announces an eviction
            await asyncio.sleep(IDLE_S)
        return ids

    async def rename(self, conversation: str) -> None:
        """Change one conversation."""
        await Conversation(self._runtime, NAME, conversation).update(title=uuid.uuid4().hex)

    async def loads(self) -> int:
        """Return how many conversations are in memory."""
        return len(await self._runtime.save_state())


class PageGateway(TokenGateway):
    """The web server."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"resident_bytes": self.resident_bytes}

    async def resident_bytes(self) -> int:
        """Return the resident memory."""
        return int(psutil.Process().memory_info().rss)


class OpenPages(Caller):
    """The browsers."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"open_pages": self.open_pages, "await_change": self.await_change}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._port = address["port"]
        self._writers: list[asyncio.StreamWriter] = []
        self._pages: list[asyncio.Task[bytes]] = []
        return address

    async def stop(self) -> None:
        """See Side."""
        for page, writer in zip(self._pages, self._writers, strict=True):
            page.cancel()
            writer.close()

    async def open_pages(self, ids: list[str]) -> None:
        """Follow these conversations, and return once each stream has had its first event."""
        for name in ids:
            reader, writer = await asyncio.open_connection(LOCALHOST, self._port)
            writer.write(f"GET /conversations/{NAME}/{name}/events HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
            await reader.readuntil(_CHANGED)
            self._writers.append(writer)
            self._pages.append(asyncio.create_task(reader.readuntil(_CHANGED)))

    async def await_change(self) -> None:
        """Wait for the last page's next event. Raises BenchError if any other has had one, or has been closed."""
        await self._pages[-1]
        if count := sum(page.done() for page in self._pages[:-1]):
            raise BenchError(f"{count} pages have not stayed idle")


ADAPTER = Adapter(OpenPages, PageHost, Database, PageGateway)
