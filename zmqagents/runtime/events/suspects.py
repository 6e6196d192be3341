"""Events that were unfinished in a lost process (SPEC.md section 8.5). One of them may be what ended it.

The sender counts the crashes, since it survives them. From the second attempt on, the receiver reports before it starts
the handler, so that events that were only queued are not blamed. The third attempt runs in quarantine.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, suppress
from types import NoneType

from autogen_core.exceptions import UndeliverableException

from zmqagents.errors import ZmqAgentsError
from zmqagents.protocol.link.events import Receipt
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Event, Operation
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.dispatch.lanes import Lanes
from zmqagents.runtime.dispatch.quarantine import Quarantine
from zmqagents.runtime.events.storage import EventStorage
from zmqagents.runtime.operations import Operations, OperationSpec

REPORT_S = 5.0  # a sender that is busy for longer doesn't count this attempt

EVENT_STARTING = OperationSpec[tuple[str, int], None](Operation.EVENT_STARTING, tuple[str, int], NoneType)


class Suspects:
    """Both ends of EVENT_STARTING. Calls wait in the lanes of ``reports`` too, but never for a quarantine."""

    def __init__(
        self, node: Node, operations: Operations, storage: EventStorage, quarantine: Quarantine, reports: Lanes
    ) -> None:
        self._node = node
        self._operations = operations
        self._storage = storage
        self._quarantine = quarantine
        self._quarantined = Lanes()
        self._reports = reports
        self.waiting = 0
        """While it is above 0, every event has to pass ``admit``, so that none overtakes a suspect."""
        operations.serve(EVENT_STARTING, self._count)

    async def admit(
        self, key: AgentKey, peer: NodeId, receipt: Receipt | None, event: Event | None
    ) -> Callable[[], None]:
        """Wait until the event's handler may start. Returns what to call at its end."""
        crashes = 0 if event is None else event.crashes or 0
        self.waiting += 1
        try:
            with ExitStack() as running:
                with self._quarantined.enter(key) as is_first:
                    pauses = is_first.is_set()
                    await is_first.wait()
                    if crashes > 1:
                        running.callback((await self._quarantine.enter(crashes, pauses=pauses)).leave)
                with self._reports.enter(key) as is_first:
                    if event is not None and crashes:
                        await self._report(peer, receipt, event)
                    await is_first.wait()
                return running.pop_all().close
        finally:
            self.waiting -= 1

    async def _report(self, peer: NodeId, receipt: Receipt | None, event: Event) -> None:
        if receipt is None or peer == self._node.node_id:
            await self._storage.count_attempt(event)
            return
        with suppress(ZmqAgentsError, UndeliverableException):
            argument = self._node.node_id.hex(), receipt.number
            await self._operations.ask(peer, EVENT_STARTING, argument, timeout_s=REPORT_S)

    async def _count(self, argument: tuple[str, int]) -> None:
        receiver, number = argument
        event = self._node.event_starting(bytes.fromhex(receiver), number)
        if event is not None:
            await self._storage.count_attempt(event)
