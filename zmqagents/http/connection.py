"""Uvicorn's protocol for httptools, with the limits that its several times slower one for h11 has.

The import raises ImportError if Uvicorn lacks one of the internal names that this relies on.
"""

from __future__ import annotations

import asyncio

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

from zmqagents.conversations.private_names import require_names

require_names(
    "uvicorn",
    {
        HttpToolsProtocol: "_unset_keepalive_if_required cycle headers logger on_body on_header on_headers_complete"
        " on_message_complete parser pipeline scope send_400_response transport url",
        RequestResponseCycle: "keep_alive response_complete transport",
    },
)

MAX_HEAD_BYTES = 64 << 10  # as for h11, it limits what is buffered of a head or trailer that has not ended yet
MAX_PIPELINED = 128  # a queued request takes a hundred times its size in memory
_INVALID = "Invalid HTTP request received."


class _ResponseWriter:
    """Sends a response's head together with a body that follows at once, which saves a system call on each side."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self.is_closing = transport.is_closing
        self._has_started = False
        self._head = b""

    def write(self, data: bytes) -> None:
        if self._has_started:
            self._transport.write(self._head + data)
            self._head = b""
        else:
            self._has_started = True
            self._head = data
            asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        if self._head and not self.is_closing():
            self.write(b"")

    def close(self) -> None:
        self.flush()
        self._transport.close()


class HttpConnection(HttpToolsProtocol):
    """One client's connection. It upgrades to no other protocol."""

    _head_bytes = 0
    """The bytes received since the parser last reported a complete head, a part of a body, or the end of a request."""
    _is_full = False
    """Whether the connection ends after its queued requests. A client that pipelines then repeats the others."""

    def data_received(self, data: bytes | memoryview) -> None:
        """Parse the data, and start the requests whose heads it completes."""
        self._unset_keepalive_if_required()
        while data and not self._is_full:
            self._head_bytes += len(data)
            try:
                self.parser.feed_data(data)
            except httptools.HttpParserUpgrade as upgrade:  # parse the request again as an ordinary one
                data = self._without_upgrade() + data[upgrade.args[0] :]
                self._restart_parser()
                continue
            except httptools.HttpParserError:
                if not self._is_full:  # else `on_headers_complete` has raised, and the queued requests are valid
                    self._reject()
                return
            if self._head_bytes > MAX_HEAD_BYTES:
                self._reject()
            return

    def _without_upgrade(self) -> bytes:
        """Return the request's head without its Upgrade header.

        The parser would take the body for another protocol, and Java's client offers h2c on each request.
        """
        start = b"%b %b HTTP/%b" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        lines = [b"%b: %b" % header for header in self.headers if header[0] != b"upgrade"]
        return b"\r\n".join([start, *lines, b"", b""])

    def _restart_parser(self) -> None:
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as Uvicorn does

    def _reject(self) -> None:
        self.logger.warning(_INVALID)
        self.send_400_response(_INVALID)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Record a header, but drop a trailer, which would join the headers after the guard has checked those."""
        if self.scope.get("path") is None:  # the head has not ended
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Check the head, and start the request.

        Raising ends the parsing. CONNECT is the only upgrade that has no Upgrade header.
        """
        self._head_bytes = 0
        if self.parser.get_method() == b"CONNECT":
            raise ValueError("this server is not a proxy")
        hosts = [name for name, _ in self.headers].count(b"host")
        if hosts > 1 or (hosts == 0 and self.parser.get_http_version() == "1.1"):
            raise ValueError("a request needs one Host header")
        if len(self.pipeline) >= MAX_PIPELINED:  # answer the queued requests, and then close the connection
            self._is_full = True
            self.cycle.keep_alive = False
            raise ValueError("too many pipelined requests")
        if not self.parser.should_upgrade():
            super().on_headers_complete()
            self.cycle.transport = _ResponseWriter(self.transport)  # type: ignore[assignment]

    def on_body(self, body: bytes) -> None:
        """Pass a piece of the body to the request."""
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        """End the request. A request that offers an upgrade is parsed again, without the offer."""
        self._head_bytes = 0
        if not self.parser.should_upgrade():
            super().on_message_complete()
