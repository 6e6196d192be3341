"""Routes the effects of the protocol core to the parts of the runtime that act on them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from zmqagents.protocol.link.events import Receipt
from zmqagents.protocol.members.membership import MemberChange, MemberEvent
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.protocol.wire.records import IN_MEMORY, Record
from zmqagents.runtime.activations.migration import Handoff
from zmqagents.runtime.calls.server import RpcServer
from zmqagents.runtime.calls.streaming import StreamedResponse
from zmqagents.runtime.events.delivery import EventDelivery
from zmqagents.runtime.events.storage import EventStorage
from zmqagents.runtime.operations.requests import CallResult

logger = logging.getLogger("zmqagents")


class RuntimeApplication:
    """The driver's ``Application``, which documents these methods."""

    # ruff: noqa: D102

    def __init__(
        self,
        node: Node,
        server: RpcServer,
        events: EventDelivery,
        storage: EventStorage,
        handoff: Handoff,
        *,
        on_cluster_changed: Callable[[], None],
        on_tick: Callable[[float], None],
    ) -> None:
        self._node = node
        self._server = server
        self._events = events
        self._storage = storage
        self._handoff = handoff
        self._has_warned_of_lost_states = False
        self._on_cluster_changed = on_cluster_changed
        self._on_tick = on_tick

    def on_cluster_changed(self) -> None:
        self._on_cluster_changed()

    def on_tick(self, late_s: float) -> None:
        self._on_tick(late_s)

    def on_incoming(
        self, peer: NodeId, receipt: Receipt | None, frame: f.Request | f.Event | f.Agent | f.Cancel
    ) -> None:
        if isinstance(frame, f.Request):
            self._server.serve(peer, frame)
        elif isinstance(frame, f.Event):
            self._events.deliver(peer, receipt, frame)
        elif isinstance(frame, f.Cancel):
            self._server.cancel(peer, frame)
        elif frame.operation == f.Operation.ADOPT:
            self._handoff.adopt(frame.agent, frame.payload)
            self._server.respond(peer, f.Reply(frame.call_id, "", "application/json", b""))
        else:
            self._server.operate(peer, frame)

    def on_call_ended(self, token: Any, peer: NodeId, outcome: CallResult) -> None:
        if not token.done():  # the future that the caller awaits
            token.set_result(outcome)

    def on_part(self, token: Any, frame: f.AnswerPart) -> None:
        response: StreamedResponse = token
        response.parts.add(frame)

    def on_parts_wanted(self, token: Any) -> None:
        self._server.credit_granted(token)

    def on_serving_ended(self, tokens: list[Any]) -> None:
        self._server.callers_lost(tokens)

    def on_events_abandoned(self, peer: NodeId, events: int) -> None:
        text = "%d events were unfinished at %s, which is gone: they are sent to their agents' next home"
        logger.warning(text, events, self._node.label(peer))

    def on_event_finished(self, event: f.Event) -> None:
        for key in event.recipients:
            self._storage.finished(event.token or "", key)

    def on_event_dead(self, event: f.Event, reason: str, may_wait: bool) -> None:  # noqa: FBT001
        self._storage.give_up(event, reason, may_wait=may_wait)

    def on_pack(self, key: AgentKey) -> None:
        self._handoff.pack(key)

    def on_evicted(self, key: AgentKey, to: NodeId | None, lost: str) -> None:
        if lost:
            place = "nowhere" if to is None else f"to {self._node.label(to)}"
            logger.error("the state of %s, which moved %s, is lost: %s", key, place, lost)
        self._handoff.drop(key)

    def on_member_changed(self, change: MemberChange) -> None:
        self._storage.member_changed(change)
        if change.change is not MemberEvent.UPDATED:
            record = change.record
            logger.info("%s (%s) %s", record.instance_id, record.node_id[:4].hex(), change.change.name.lower())
        if change.change is MemberEvent.DIED:
            self._warn_of_lost_states(change.record)

    def _warn_of_lost_states(self, record: Record) -> None:
        volatile = [agent_type for agent_type, hosted in record.types.items() if hosted.store == IN_MEMORY]
        if volatile and not self._has_warned_of_lost_states:
            self._has_warned_of_lost_states = True
            logger.warning(
                "%s was lost, and with it the state of its agents of type %s: set `state` to persist it",
                self._node.label(record.node_id),
                ", ".join(volatile[:3]),
            )
