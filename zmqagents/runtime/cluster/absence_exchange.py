"""Passes the table of absent hosts on to members that have not seen them go (SPEC.md section 6.7).

The oldest members send their table to each process that joins or returns, so it outlasts all of its witnesses. While
nobody is absent, that costs no message. But then a newcomer can't tell an empty table from one that is on its way, so
whatever needs the whole table asks for it first, once.
"""

from __future__ import annotations

import asyncio
from operator import attrgetter

from zmqagents.driver import Driver
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import REMEMBERS_HOSTS, Phase, Record
from zmqagents.runtime.cluster.absences import Absence, AbsentHosts
from zmqagents.runtime.operations.flow_control import limit_bytes
from zmqagents.runtime.operations.requests import Handler, NoResponse, Operations, OperationSpec
from zmqagents.runtime.tasks import Tasks

INFORMANTS = 3  # so that one which is blocked, stopping or new itself leaves no gap
OTHERS_S = 0.5  # once an informant has responded, the wait for the others
TIMEOUT_S = 30.0  # for a busy member; a dead one ends the operation sooner

ABSENT_HOSTS = OperationSpec[list[Absence], list[Absence]](
    Operation.ABSENT_HOSTS, list[Absence], list[Absence], background=True, detached=True
)


class AbsenceExchange:
    """Both ends of ABSENT_HOSTS."""

    def __init__(self, driver: Driver, table: AbsentHosts, operations: Operations, background: Tasks) -> None:
        self._driver = driver
        self._node = driver.node
        self._table = table
        self._operations = operations
        self._background = background
        self._learning: asyncio.Task[None] | None = None
        self._has_learned = False

    def handlers(self) -> list[Handler]:
        """Return the handler of ABSENT_HOSTS."""
        return [ABSENT_HOSTS.served_by(self._serve)]

    async def _serve(self, absences: list[Absence]) -> list[Absence]:
        self._merge(absences)
        return self._table.to_send(self._operations.max_message_bytes)

    def member_changed(self, change: MemberChange) -> None:
        """Send the table to a member that has joined or returned, if this process is among the oldest."""
        record = change.record
        was_joining = change.previous is not None and change.previous.phase is Phase.JOINING
        is_new = record.phase is Phase.ACTIVE and (change.change is MemberEvent.JOINED or was_joining)
        if not (is_new and REMEMBERS_HOSTS in record.features and self._table):
            return
        if any(member.node_id == self._node.node_id for member in self._informants_of(record.node_id)):
            self._background.spawn(self._exchange(record), self._background.context)

    async def learn(self, timeout_s: float) -> bool:
        """Ask for the table, unless that is done. Returns False if no member that has one has responded in time."""
        if self._knows_all():
            return True
        if self._learning is None or self._learning.done():
            self._learning = self._background.spawn(self._learn(), self._background.context)
        await asyncio.wait([self._learning], timeout=max(timeout_s, 0.0))
        return self._knows_all()

    def _knows_all(self) -> bool:
        return self._has_learned or not self._informants_of(self._node.node_id)

    async def _learn(self) -> None:
        asked: set[NodeId] = set()
        while not self._has_learned and (informants := self._informants_of(self._node.node_id, asked)):
            asked.update(record.node_id for record in informants)
            pending = {self._background.spawn(self._exchange(record)) for record in informants}
            while pending and not self._has_learned:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                if any(not task.cancelled() and task.result() for task in done):
                    if pending:
                        await asyncio.wait(pending, timeout=OTHERS_S)
                    self._has_learned = True

    def _informants_of(self, node_id: NodeId, asked: set[NodeId] | None = None) -> list[Record]:
        """Return the oldest other members that have a table. Guests come last, since they may go at any moment."""
        members = [
            record
            for record in self._node.membership.live()
            if REMEMBERS_HOSTS in record.features and record.phase is not Phase.JOINING
            if record.node_id != node_id and record.node_id not in (asked or ())
        ]
        return sorted(members, key=attrgetter("guest", "started_ms", "node_id"))[:INFORMANTS]

    async def _exchange(self, member: Record) -> bool:
        """Send this table, and merge the member's. Returns whether it has responded."""
        ours = self._table.to_send(limit_bytes(self._operations.max_message_bytes, member))
        theirs = await self._operations.try_ask(member.node_id, ABSENT_HOSTS, ours, timeout_s=TIMEOUT_S)
        if isinstance(theirs, NoResponse):
            return False
        self._merge(theirs)
        return True

    def _merge(self, absences: list[Absence]) -> None:
        if absences:
            self._table.merge(absences)
            self._driver.changed()  # a call may wait for one of them
