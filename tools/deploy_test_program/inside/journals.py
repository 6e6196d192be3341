"""Brings the workers' journals to the load's container, since containers share neither a folder nor a clock.

A worker sends its name, and then a line of JSON for each entry. It waits until that is written, as with a local file.
"""

from __future__ import annotations

import json
import secrets
import socket
from contextlib import suppress
from functools import cached_property
from io import BufferedRWPair
from pathlib import Path
from socketserver import StreamRequestHandler, ThreadingTCPServer
from typing import Any

from tools.chaos_program.day.terms import INBOX
from tools.chaos_program.journal import Journal

PORT = 9000
TIMEOUT_S = 30.0


class RemoteJournal:
    """The journal of one life of a worker in ``container``, kept by the collector at ``host``."""

    def __init__(self, host: str, container: str) -> None:
        self.name = f"{container}.{secrets.token_hex(4)}"
        self._host = host

    def write(self, what: str, **facts: Any) -> None:
        """Add an entry. Raises OSError."""
        self._connection.write(json.dumps({"what": what, **facts}).encode() + b"\n")
        self._connection.flush()
        if not self._connection.read(1):
            raise ConnectionError("the collector of journals has gone")

    @cached_property
    def _connection(self) -> BufferedRWPair:
        """Made at the first entry, because the first workers start before the collector."""
        with socket.create_connection((self._host, PORT), TIMEOUT_S) as connected:
            stream = connected.makefile("rwb")  # it keeps the socket open
        stream.write(f"{self.name}\n".encode())
        return stream


class Collector(ThreadingTCPServer):
    """Writes the journals into ``folder``, and their mails into its inbox."""

    daemon_threads = True

    def __init__(self, folder: Path) -> None:
        super().__init__(("", PORT), _Life)
        self.folder = folder
        self.crashed: list[str] = []
        """The workers that have ended without draining."""


class _Life(StreamRequestHandler):
    server: Collector

    def handle(self) -> None:
        journal = Journal(str(self.server.folder), Path(self.rfile.readline().decode().strip()).name)
        has_drained = False
        with suppress(ConnectionError):
            for line in self.rfile:
                entry = json.loads(line)
                journal.write(**entry)
                has_drained |= entry["what"] == "drained"
                if entry["what"] == "mailed":
                    (self.server.folder / INBOX / Path(entry["mail"]).name).touch()
                self.wfile.write(b"\n")
        if not has_drained:
            self.server.crashed.append(journal.name)
