"""Events that wait for their receiver's window (SPEC.md section 5).

All wait in one queue for each receiver. A large event that reaches its head and still doesn't fit is set aside in a
second queue, so that small events for other agents can pass. Later events for its own agents follow it there.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from zmqagents.protocol.link.events import SMALL_BYTES
from zmqagents.protocol.link.windows import weight_of_event
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.frames import Event
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.flow_control import QueueKind, Sender, SendQueues


class _Waiting(NamedTuple):
    event: Event
    unsent: list[Event]
    """Shared by the events of one message; it shrinks by one as each is sent."""
    blocked: list[AgentKey]
    """Its recipients, while it is set aside."""


class EventQueues:
    """The waiting events of this process; ``deliver`` sends one."""

    def __init__(self, node: Node, queues: SendQueues, deliver: Callable[[Event], None]) -> None:
        self._order = node.order
        self._queues = queues
        self._deliver = deliver
        self._all = QueueKind(partial(node.can_publish, small=True), self._send_or_set_aside)
        self._aside = QueueKind(node.can_publish, self._send, first=True)
        self._blocked: Counter[AgentKey] = Counter()

    def must_wait(self, node_id: NodeId, event: Event) -> bool:
        """Whether the event has to go through ``send_in_turn``."""
        return self._queues.must_wait(node_id, self._all) or self._goes_aside(node_id, event)

    async def send_in_turn(self, events: list[tuple[NodeId, Event]]) -> None:
        """Returns when the last event has been sent. If one fails, those that still wait are not sent either."""
        last: Sender = asyncio.get_running_loop().create_future()
        unsent = [event for _, event in events]
        for node_id, event in events:
            if self._queues.must_wait(node_id, self._all):
                self._queues.wait(node_id, self._all, _Waiting(event, unsent, []), last)
            else:
                self._send_or_set_aside(node_id, _Waiting(event, unsent, []), last)
        self._order.unsent[last] = [event for _, event in events]  # messages that they caused must keep waiting
        try:
            await last
        finally:
            del self._order.unsent[last]

    def _goes_aside(self, node_id: NodeId, event: Event) -> bool:
        return self._queues.must_wait(node_id, self._aside) and (
            weight_of_event(event) > SMALL_BYTES or any(key in self._blocked for key in event.recipients)
        )

    def _send_or_set_aside(self, node_id: NodeId, waiting: _Waiting, last: Sender) -> None:
        if not self._goes_aside(node_id, waiting.event):
            self._send(node_id, waiting, last)
            return
        waiting.blocked.extend(waiting.event.recipients)
        self._blocked.update(waiting.blocked)
        last.add_done_callback(lambda _: self._unblock(waiting))
        self._queues.wait(node_id, self._aside, waiting, last)

    def _send(self, _node_id: NodeId, waiting: _Waiting, last: Sender) -> None:
        self._unblock(waiting)
        self._deliver(waiting.event)
        waiting.unsent.pop()
        if not waiting.unsent:
            last.set_result(None)

    def _unblock(self, waiting: _Waiting) -> None:
        while waiting.blocked:
            key = waiting.blocked.pop()
            self._blocked[key] -= 1
            if not self._blocked[key]:
                del self._blocked[key]
