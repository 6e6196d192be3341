"""Finds handlers that wait for each other's turns or slots, in any processes, and ends their wait.

While a message with a lineage is queued here, this process collects the waits of all processes (operation WAITS) and
looks for cycles. The reports are not taken at one instant, so only waits that two rounds in a row have seen count (Ho
and Ramamoorthy, 1982). Every process reaches the same verdict, and acts on its own messages. A cycle through a slot is
broken by lending one; of any other cycle, one message fails with DeadlockError.

A timeout would be simpler, but it can't distinguish a deadlock from a queue behind turns that take minutes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable
from contextvars import Context
from types import NoneType

import msgspec
from autogen_core.exceptions import UndeliverableException

from zmqagents._tasks import create_task
from zmqagents.errors import DeadlockError, ZmqAgentsError
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import LINEAGE
from zmqagents.runtime.context import Lineage
from zmqagents.runtime.limits.pool import fail
from zmqagents.runtime.limits.turns import Turns
from zmqagents.runtime.operations import Operations, OperationSpec

ROUND_S = 1.0
RESPONSE_S = 2.0  # a process that is slower is left out of this round


class WaitEdge(msgspec.Struct, frozen=True, array_like=True):
    """All of ``lineage`` wait until one of ``holders`` ends."""

    kind: str
    """``"turn"``, ``"slot"`` or ``"job"``."""
    lineage: Lineage
    """For a queued message, its own id is the last."""
    holders: frozenset[int]


WAITS = OperationSpec[None, set[WaitEdge]](Operation.WAITS, NoneType, set[WaitEdge])


class DeadlockDetector:
    """Runs only while a message with a lineage is queued in this process."""

    def __init__(self, node: Node, turns: Turns, operations: Operations) -> None:
        self._node = node
        self._turns = turns
        self._operations = operations
        operations.serve(WAITS, self._report)
        turns.on_nested_wait.append(self._wake)
        self._task: asyncio.Task[None] | None = None

    def close(self) -> None:
        """Stop detecting."""
        if self._task is not None:
            self._task.cancel()

    def _wake(self) -> None:
        if self._task is None or self._task.done():
            self._task = Context().run(create_task, self._run())

    async def _run(self) -> None:
        earlier: set[WaitEdge] = set()
        while True:
            await asyncio.sleep(ROUND_S)
            waits = self._own_waits()
            if all(wait.kind == "job" for wait in waits):
                return
            peers = {record.node_id for record in self._node.membership.live() if LINEAGE in record.features}
            waits.update(*await asyncio.gather(*map(self._waits_of, peers - {self._node.node_id})))
            self._resolve({wait.lineage[-1] for wait in victims(waits & earlier)})
            earlier = waits

    def _own_waits(self) -> set[WaitEdge]:
        waits = {WaitEdge("job", lineage, frozenset({marker})) for lineage, marker in self._turns.awaited_jobs}
        for pool in self._turns.pools.values():
            for turn, holders, for_slot in pool.nested_waits():
                holder_ids = frozenset(holder.id for holder in holders)
                waits.add(WaitEdge("slot" if for_slot else "turn", (*turn.lineage, turn.id), holder_ids))
        return waits

    async def _report(self, _argument: None) -> set[WaitEdge]:
        return self._own_waits()

    async def _waits_of(self, peer: NodeId) -> set[WaitEdge]:
        try:
            return await self._operations.ask(peer, WAITS, None, timeout_s=RESPONSE_S)
        except (ZmqAgentsError, UndeliverableException, ValueError):
            return set()

    def _resolve(self, turn_ids: set[int]) -> None:
        label = self._node.label(self._node.node_id)
        for pool in self._turns.pools.values():
            for turn, holders, for_slot in [wait for wait in pool.nested_waits() if wait[0].id in turn_ids]:
                if for_slot:
                    pool.let_borrow(turn)
                    continue
                held_by = ", ".join(holder.message_class.__name__ for holder in holders)
                text = (
                    f"deadlock: the turn of {turn.key} on {label} is held by its handler of {held_by}, which waits,"
                    f" directly or not, for the sender of this {turn.message_class.__name__}. The message was not"
                    " executed. Mark its handler @interleave, or publish an event instead of waiting"
                )
                fail(turn, DeadlockError(text, peer=label))


def victims(waits: Iterable[WaitEdge]) -> list[WaitEdge]:
    """The waits to end: of each group that wait for each other, all for a slot, or else one for a turn."""
    stuck = _stuck(set(waits))
    blocking: dict[int, list[WaitEdge]] = defaultdict(list)
    for wait in stuck:
        for turn_id in wait.lineage:
            blocking[turn_id].append(wait)
    reached = {holders: _reachable(holders, blocking) for holders in {wait.holders for wait in stuck}}
    cyclic = {wait for wait in stuck if wait in reached[wait.holders]}
    found: list[WaitEdge] = []
    while cyclic:
        first = next(iter(cyclic))
        group = {wait for wait in reached[first.holders] if first in reached[wait.holders]}
        cyclic -= group
        for_turn = sorted((wait for wait in group if wait.kind == "turn"), key=lambda wait: wait.lineage)
        found += [wait for wait in group if wait.kind == "slot"] or for_turn[-1:]
    return found


def _stuck(waits: set[WaitEdge]) -> set[WaitEdge]:
    """The waits that can't end, because every one of their holders is in such a wait."""
    while True:
        blocked = {turn_id for wait in waits for turn_id in wait.lineage}
        remaining = {wait for wait in waits if wait.holders <= blocked}
        if len(remaining) == len(waits):
            return remaining
        waits = remaining


def _reachable(holders: frozenset[int], blocking: dict[int, list[WaitEdge]]) -> set[WaitEdge]:
    found: set[WaitEdge] = set()
    seen, pending = set(holders), list(holders)
    while pending:
        for wait in blocking[pending.pop()]:
            found.add(wait)
            pending += wait.holders - seen
            seen |= wait.holders
    return found
