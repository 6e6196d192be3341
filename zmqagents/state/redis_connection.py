"""Makes redis-py independent of the event loop's default executor, where asyncio resolves host names."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import Future
from functools import partial
from threading import Thread
from typing import Any

from redis.asyncio.connection import Connection, SSLConnection

from zmqagents.state.addresses import resolve_addresses


class TcpConnection(Connection):
    """Resolves its host in a thread of its own, and tries each address."""

    _address = ""

    async def _connect(self) -> None:
        addresses = await resolve_addresses(self.host)
        for address in addresses:
            self._address = address
            try:
                await super()._connect()  # type: ignore[no-untyped-call]
            except OSError:
                if address == addresses[-1]:
                    raise
            else:
                return

    def _connection_arguments(self) -> Mapping[str, Any]:
        arguments = {**super()._connection_arguments(), "host": self._address or self.host}
        return {**arguments, "server_hostname": self.host} if arguments.get("ssl") else arguments


class TlsConnection(TcpConnection, SSLConnection):
    """Checks the certificate against the host's name, not its address."""

    async def disconnect(self, nowait: bool = False, *args: Any, **kwargs: Any) -> None:  # noqa: FBT001, FBT002
        """Disconnect, and with ``nowait`` close the socket at once.

        It would leak if the loop ended before the TLS shutdown did.
        """
        writer = getattr(self, "_writer", None)  # redis-py has no public access to its socket
        open_transport = None if writer is None or writer.is_closing() else writer.transport
        await super().disconnect(nowait, *args, **kwargs)
        if nowait and open_transport is not None:
            open_transport.abort()


async def on_private_loop[T](work: Callable[[], Awaitable[T]], resolved: Mapping[str, list[str] | BaseException]) -> T:
    """Run ``work`` in a new thread and event loop, for clients that create their connections themselves.

    ``resolved`` has the outcomes of lookups that the caller has just made.
    """
    outcome: Future[T] = Future()
    outcome.set_running_or_notify_cancel()

    async def run() -> None:  # the result doesn't wait for the loop to close
        asyncio.get_running_loop().getaddrinfo = partial(_getaddrinfo, resolved)  # type: ignore[method-assign]
        try:
            outcome.set_result(await work())
        except Exception as error:  # noqa: BLE001 - raised in the caller
            outcome.set_exception(error)

    Thread(target=lambda: asyncio.run(run()), name="zmqagents-redis-discovery", daemon=True).start()
    return await asyncio.wrap_future(outcome)


async def _getaddrinfo(
    resolved: Mapping[str, list[str] | BaseException], host: Any, port: Any, **options: int
) -> list[Any]:
    """Resolve a name outside the loop's executor, where a lookup that hangs would keep the process from exiting."""
    answer = resolved.get(host) or await resolve_addresses(host)
    if isinstance(answer, BaseException):
        raise answer
    return [info for address in answer for info in socket.getaddrinfo(address, port, **options)]
