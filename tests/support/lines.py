"""TCP proxies between two local processes, which can be slowed down and broken."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

from tests.support.clusters import eventually

CHUNK_BYTES = 16_384


class Line:
    """Proxies ``port`` on 127.0.0.1 to ``target`` in both directions, optionally at a limited rate."""

    def __init__(self, bytes_per_s: float | None = None) -> None:
        self.target = 0
        self.port = 0
        self._bytes_per_s = bytes_per_s
        self._writers: set[asyncio.StreamWriter] = set()
        self._connecting = 0
        self._server: asyncio.Server | None = None

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._join, "127.0.0.1", 0, limit=CHUNK_BYTES)
        self.port = self._server.sockets[0].getsockname()[1]

    async def close(self) -> None:
        if self._server is not None:
            # asyncio leaks a connection that it has accepted, but not yet passed to _join, when the server closes.
            asyncio.get_running_loop().remove_reader(self._server.sockets[0])
            for _ in range(4):
                await asyncio.sleep(0)
            await eventually(lambda: not self._connecting)
            self._server.close()
            self.cut()
            await self._server.wait_closed()

    def cut(self) -> int:
        """Break the open connections, and return how many; new ones are still accepted."""
        writers, self._writers = self._writers, set()
        for writer in writers:
            writer.transport.abort()
        return len(writers) // 2

    async def _join(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
        self._connecting += 1
        try:
            there, back = await asyncio.open_connection("127.0.0.1", self.target)
        except OSError:  # nobody is there now
            writer.transport.abort()
            return
        finally:
            self._connecting -= 1
        both = {writer, back}
        self._writers |= both
        await asyncio.gather(self._pass(reader, back), self._pass(there, writer))
        self._writers -= both

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while data := await reader.read(CHUNK_BYTES):
                writer.write(data)
                await writer.drain()
                if self._bytes_per_s is not None:
                    await asyncio.sleep(len(data) / self._bytes_per_s)  # the rate limit
        except ConnectionError:
            pass  # one end has closed, so the proxy does too
        finally:
            writer.close()


@contextlib.asynccontextmanager
async def new_line(bytes_per_s: float | None = None) -> AsyncIterator[Line]:
    """A proxy that ends with the block."""
    line = Line(bytes_per_s)
    await line.open()
    try:
        yield line
    finally:
        await line.close()
