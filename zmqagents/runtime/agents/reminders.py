"""Reminders: messages that an agent gets later, or again and again, also after every process was restarted.

A reminder is a row of the state store. The home of its agent (SPEC.md section 8.6) keeps the next ones in a heap, and
sends each when it is due, as a call whose message id tells the reminder's name and time. Homes change; so a host reads
the rows of its types again whenever the hosts of a type change. If two processes take themselves for the home, both
send the same message id, and the agent handles the call once (``outcomes.py``).

Times are those of the wall clock, as they have to survive a restart.
"""

from __future__ import annotations

import asyncio
import base64
import heapq
import logging
import time
from collections.abc import Awaitable, Callable
from datetime import datetime, timezone
from typing import Any, TypeAlias

import msgspec

from zmqagents._text import printable
from zmqagents.errors import StoreError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import Phase
from zmqagents.runtime.agents.tasks import Tasks
from zmqagents.state.store import Change, Store

logger = logging.getLogger("zmqagents")

PREFIX = "@reminder/"
MAX_TRIES = 8
FIRST_WAIT_MS = 1_000  # after a call that failed; doubled each time, so the last try comes two minutes after the first
LOOK_AGAIN_S = 5.0  # after the store has failed
PAGE = 1_000  # rows read at a time
BEING_SENT = 0
LONGEST_SLEEP_S = 60.0  # the wall clock may be set meanwhile


class Row(msgspec.Struct, array_like=True):
    """A reminder as the store has it, in msgpack."""

    agent: AgentKey
    name: str
    due_ms: int
    """Milliseconds since 1970."""
    every_ms: int
    """0 if it is sent once."""
    type_name: str
    content_type: str
    payload: bytes
    planned_ms: int
    """When it was due at first; it differs from ``due_ms`` while a failed call is tried again."""
    tries: int = 0

    @property
    def message(self) -> tuple[str, str, bytes]:
        """Type name, content type and payload."""
        return self.type_name, self.content_type, self.payload

    @property
    def message_id(self) -> str:
        """The same for all copies of one try."""
        planned = datetime.fromtimestamp(self.planned_ms / 1_000, timezone.utc).isoformat(timespec="milliseconds")
        return f"reminder {self.name} {planned}" + (f" try {self.tries + 1}" if self.tries else "")

    def next(self, now_ms: int) -> Row | None:
        """The reminder after this one; those that were missed are left out."""
        if not self.every_ms:
            return None
        missed = max(now_ms - self.planned_ms, 0) // self.every_ms
        due_ms = self.planned_ms + (missed + 1) * self.every_ms
        return msgspec.structs.replace(self, due_ms=due_ms, planned_ms=due_ms, tries=0)


Send: TypeAlias = Callable[[Row], Awaitable[None]]
"""Calls the agent, and returns when the call is answered; raises what it ended with."""

encode = msgspec.msgpack.encode
decode = msgspec.msgpack.Decoder(Row).decode


class Reminders:
    """The reminders of the agents whose home is this process."""

    def __init__(self, node: Node, store: Store, tasks: Tasks, send: Send) -> None:
        self._node = node
        self._store = store
        self._tasks = tasks
        self._send = send
        self._due: list[tuple[int, str]] = []
        """A heap of times and keys of rows. One whose time is not that in ``_planned`` is out of date."""
        self._planned: dict[str, int] = {}
        """When each is due; BEING_SENT for those that are being sent."""
        self._timer: asyncio.TimerHandle | None = None
        self._looked_at = -1
        """The version of the directory at the last look."""
        self._views: dict[str, bytes] = {}
        """Who hosted each type when its rows were read."""

    # -- what processes ask of an agent's home (SPEC.md section 8.4) -------------------------------------------

    async def add(self, given: Any) -> None:
        """Keep a reminder; it takes the place of one of the same name."""
        due_ms = _now_ms() + int(given["in_ms"])
        payload = base64.b64decode(given["payload"])
        message = given["type_name"], given["content_type"], payload
        row = Row(given["agent"], given["name"], due_ms, int(given["every_ms"]), *message, planned_ms=due_ms)
        key = key_of(row.agent, row.name)
        [claimed] = await self._store.claim([key])
        await self._store.commit([Change(key, claimed.version, encode(row))])
        self._plan(due_ms, key)

    async def cancel(self, given: Any) -> bool:
        """Drop a reminder; returns whether there was one."""
        agent, name = given
        key = key_of(agent, name)
        [claimed] = await self._store.claim([key])
        await self._store.forget([key])
        return claimed.value is not None

    async def of(self, agent: AgentKey) -> list[dict[str, Any]]:
        """The agent's reminders, by name."""
        return [
            {"name": row.name, "due_ms": row.due_ms, "every_ms": row.every_ms, "type_name": row.type_name}
            for _, row in await self._read(key_of(agent, ""))
        ]

    # -- when they are due -------------------------------------------------------------------------------------

    def look(self) -> None:
        """Find out which reminders are ours, if the hosts of our types have changed."""
        directory, record = self._node.directory, self._node.record
        if directory.version == self._looked_at or record.phase is not Phase.ACTIVE:
            return
        self._looked_at = directory.version
        types = record.types.keys() | {agent_type_of(key) for key in record.pinned}
        views = {agent_type: directory.view(agent_type) for agent_type in types}
        changed = [agent_type for agent_type in types if self._views.get(agent_type) != views[agent_type]]
        self._views = views
        if changed:
            self._tasks.spawn(self._look(changed))

    async def _look(self, types: list[str]) -> None:
        try:
            for agent_type in types:
                for key, row in await self._read(f"{PREFIX}{agent_type}/"):
                    if key not in self._planned and self._is_home(row.agent):
                        self._plan(row.due_ms, key)
        except StoreError as error:
            logger.warning("reminders can't be read, and will be late: %s", error)
            asyncio.get_running_loop().call_later(LOOK_AGAIN_S, self._look_again)

    def _look_again(self) -> None:
        self._looked_at = -1
        self._views.clear()
        self.look()

    async def _read(self, prefix: str) -> list[tuple[str, Row]]:
        found: list[tuple[str, Row]] = []
        after = ""
        while rows := await self._store.rows(prefix, after, PAGE):
            found += [(row.key, decode(row.value)) for row in rows if row.value]
            after = rows[-1].key
        return found

    def _is_home(self, agent: AgentKey) -> bool:
        return self._node.directory.home(agent) == self._node.node_id

    def _plan(self, due_ms: int, key: str) -> None:
        self._planned[key] = due_ms
        heapq.heappush(self._due, (due_ms, key))
        if self._due[0] == (due_ms, key):
            self._set_timer()

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        wait_s = min(max(self._due[0][0] / 1_000 - time.time(), 0.0), LONGEST_SLEEP_S)
        self._timer = asyncio.get_running_loop().call_later(wait_s, self._send_due)

    def _send_due(self) -> None:
        self._timer = None
        now_ms = _now_ms()
        while self._due and self._due[0][0] <= now_ms:
            due_ms, key = heapq.heappop(self._due)
            if self._planned.get(key) == due_ms:
                self._planned[key] = BEING_SENT
                self._tasks.spawn(self._remind(key))
        if self._due:
            self._set_timer()

    def close(self) -> None:
        """Send no more."""
        if self._timer is not None:
            self._timer.cancel()
        self._due.clear()

    async def _remind(self, key: str) -> None:
        """Send one reminder if it is still due, and plan the next one."""
        try:
            following_ms = await self._send_if_due(key)
        except StoreError as error:
            logger.warning("reminder %s is late: %s", printable(key), error)
            following_ms = _now_ms() + int(LOOK_AGAIN_S * 1_000)
        if self._planned.get(key) != BEING_SENT:  # it was replaced meanwhile
            return
        if following_ms is None:
            del self._planned[key]
        else:
            self._plan(following_ms, key)

    async def _send_if_due(self, key: str) -> int | None:
        """Returns when it is due next; None if never, or if that is another's affair."""
        [claimed] = await self._store.claim([key])
        if claimed.value is None:  # it was cancelled
            await self._store.forget([key])
            return None
        row = decode(claimed.value)
        if not self._is_home(row.agent):
            return None
        if row.due_ms > _now_ms():
            return row.due_ms
        following = await self._call(row)
        value = b"" if following is None else encode(following)
        [is_kept] = await self._store.commit([Change(key, claimed.version, value)])
        return following.due_ms if following is not None and is_kept else None

    async def _call(self, row: Row) -> Row | None:
        """Send the message; returns what is left to be sent."""
        try:
            await self._send(row)
        except Exception as error:
            tries = row.tries + 1
            if tries < MAX_TRIES:
                wait_ms = FIRST_WAIT_MS << row.tries
                logger.warning(
                    "reminder %r of %s failed, and is sent again in %g s: %r",
                    row.name,
                    row.agent,
                    wait_ms / 1_000,
                    error,
                )
                return msgspec.structs.replace(row, tries=tries, due_ms=_now_ms() + wait_ms)
            logger.exception("reminder %r of %s is given up: it has failed %s times", row.name, row.agent, tries)
        return row.next(_now_ms())


def key_of(agent: AgentKey, name: str) -> str:
    """The key of a row; with an empty name, what all of the agent's begin with.

    No agent id has the character that separates it from the name.
    """
    return f"{PREFIX}{agent}\x1f{name}"


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
