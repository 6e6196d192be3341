"""A peer that speaks only the start of ZMTP."""

import asyncio
from contextlib import closing, suppress
from urllib.parse import urlsplit

from tests.support.clusters import within


async def greet(endpoint: str, mechanism: bytes) -> None:
    """Send a whole ZMTP 3.1 greeting, and wait until the other side hangs up.

    If only one side has a key, a libzmq that dials may hang up before it has named its own mechanism. When its thread
    gets less CPU time, that happens in every attempt, and the bound side has nothing to report.
    """
    address = urlsplit(endpoint)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    with closing(writer), suppress(ConnectionResetError):
        writer.write(b"\xff" + bytes(8) + b"\x7f\x03\x01" + mechanism.ljust(52, b"\0"))
        await within(reader.read())
