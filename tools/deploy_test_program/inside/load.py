"""The people of the day in tools/chaos, and the example's customers: ``python -m ...load URL``.

It runs beside the servers, so that its requests pass through their Service. It reads a JSON object per line, and
responds to each with one:

- ``{"do": "ping"}`` does nothing else;
- ``{"do": "kill", "container": NAME}`` announces that a worker's container will be killed;
- ``{"do": "outage"}`` announces that the database will be restarted, which must be the last event;
- ``{"do": "next"}`` ends an event, and returns its ``Counts``;
- ``{"do": "finish"}`` lets everybody finish, and returns those ``Counts``, and as ``lost`` each event's findings.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import sys
import tempfile
import threading
import time
from collections import deque
from collections.abc import Awaitable
from dataclasses import asdict
from itertools import count
from pathlib import Path
from typing import Any

import httpx

from tools.chaos_program.day.audit import audit
from tools.chaos_program.day.people import Browser, VisitError, Visitor, approve
from tools.chaos_program.day.terms import APPROVER, INBOX
from tools.chaos_program.journal import Entry, Journal, read
from tools.deploy_test_program.inside.counting import CountingTransport, Counts
from tools.deploy_test_program.inside.journals import Collector
from tools.deploy_test_program.inside.shopper import get_refund

TOKENS = Path("/run/zmqagents/tokens")
VISITORS, SHOPPERS = 12, 2  # at once
KEPT = 60  # conversations: more than the workers keep loaded, and few enough for the example's volume
SILENCE_S = 60.0  # without a byte, a request has failed
VISIT_S = 180.0  # a person who needs longer has lost her work
NOTIFY_S = 20.0  # for the last calls of ``on_turn_ended``


class Load:
    """The people of one deployment. A finding belongs to the event during which its person has left."""

    def __init__(self, http: httpx.AsyncClient, transport: CountingTransport, collector: Collector) -> None:
        tokens = dict(line.split()[:2] for line in TOKENS.read_text().splitlines())
        self._customer, self._manager = Browser(http, tokens["ann"]), Browser(http, tokens[APPROVER])
        self._transport = transport
        self._collector = collector
        self._journal = Journal(str(collector.folder), "load")
        self._seed = secrets.randbits(32)
        self._numbers = count(1)
        self._kept: deque[tuple[str, Visitor]] = deque()
        self._killed: set[str] = set()
        self._crashes_seen = 0
        self._left: list[set[str]] = [set()]
        """By event, the visitors who have finished."""
        self._findings: list[list[str]] = [[]]
        """By event, what has gone wrong before the audit."""
        self._is_open = True

    async def serve(self) -> None:
        """Let people come, and obey the standard input until it says to finish, or ends."""
        approver = asyncio.create_task(self._approve())
        people = asyncio.gather(*(self._visit() for _ in range(VISITORS)), *(self._shop() for _ in range(SHOPPERS)))
        while line := await asyncio.to_thread(sys.stdin.readline):
            order, response = json.loads(line), {}
            if order["do"] == "kill":
                self._announce_kill(order["container"])
            elif order["do"] == "outage":
                self._journal.write("outage")
            elif order["do"] == "next":
                response = self._end_event()
            elif order["do"] == "finish":
                self._is_open = False
                await people
                response = self._end_event() | {"lost": await self._audit()}
            if approver.done():
                approver.result()
            print(json.dumps(response), flush=True)

    def _announce_kill(self, container: str) -> None:
        for journal in self._collector.folder.glob(f"{container}.*.jsonl"):
            self._journal.write("fault", worker=journal.stem, signal="SIGKILL")
        self._killed.add(container)

    def _end_event(self) -> dict[str, Any]:
        crashed = self._collector.crashed[self._crashes_seen :]
        self._crashes_seen += len(crashed)
        unexplained = [worker for worker in crashed if worker.partition(".")[0] not in self._killed]
        counts, self._transport.counts = self._transport.counts, Counts()
        self._left.append(set())
        self._findings.append([])
        return asdict(counts) | {"crashed": unexplained}

    async def _approve(self) -> None:
        while True:
            try:
                await approve(self._manager, self._journal, self._collector.folder / INBOX)
            except VisitError as error:
                self._findings[-1].append(str(error))

    async def _visit(self) -> None:
        while self._is_open:
            name = f"u{next(self._numbers)}"
            visitor = Visitor(self._customer, self._journal, name, self._seed)
            if await self._succeeds(name, visitor.visit()):
                self._left[-1].add(name)
                self._kept.append((name, visitor))
            if len(self._kept) > KEPT:
                name, oldest = self._kept.popleft()
                await self._succeeds(name, oldest.reload())  # its history must have survived the events since then
                await self._succeeds(name, oldest.delete())

    async def _shop(self) -> None:
        while self._is_open:
            order = next(self._numbers)
            await self._succeeds(f"order {order}", get_refund(self._customer, self._manager, order))

    async def _succeeds(self, name: str, work: Awaitable[None]) -> bool:
        try:
            await asyncio.wait_for(work, VISIT_S)
        except TimeoutError:
            self._findings[-1].append(f"{name} is still waiting after {VISIT_S:g} s")
        except VisitError as error:
            self._findings[-1].append(f"{name}: {error}")
        else:
            return True
        return False

    async def _audit(self) -> list[list[str]]:
        for name, visitor in self._kept:
            await self._succeeds(name, visitor.reload())
        self._findings[-2] += self._findings[-1]
        until_s = time.monotonic() + NOTIFY_S
        while True:
            entries = list(read(self._collector.folder))
            found = [[*dict.fromkeys(audit([one for one in entries if _concerns(one, left)]))] for left in self._left]
            if not any(found) or time.monotonic() > until_s:
                return [early + late for early, late in zip(self._findings, found, strict=True)][:-1]
            await asyncio.sleep(1)


def _concerns(entry: Entry, visitors: set[str]) -> bool:
    """Whether the entry is about one of these visitors, or about none in particular."""
    subject = entry.get("user") or entry.get("message")
    return subject is None or subject.partition(".")[0] in visitors


async def main(url: str) -> None:
    """Run the load against the servers at ``url``."""
    folder = Path(tempfile.mkdtemp())
    (folder / INBOX).mkdir()
    collector, transport = Collector(folder), CountingTransport()
    threading.Thread(target=collector.serve_forever, daemon=True).start()
    async with httpx.AsyncClient(base_url=url, transport=transport, timeout=SILENCE_S, trust_env=False) as http:
        await Load(http, transport, collector).serve()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
