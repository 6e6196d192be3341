"""A node that carries only store requests. It hosts nothing, and lists of peers omit it."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from zmqagents._tasks import try_set_result
from zmqagents.config import MAX_LABEL_BYTES, RuntimeConfig
from zmqagents.folder import Folder
from zmqagents.protocol.effects import CallFailure
from zmqagents.protocol.link.events import PendingAck
from zmqagents.protocol.link.fragments import in_memory
from zmqagents.protocol.members.membership import MemberChange
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire import records
from zmqagents.protocol.wire.ids import AgentKey, NodeId
from zmqagents.runtime.cluster.membership import Cluster
from zmqagents.transport.base import Transport

MIN_PAYLOAD_BYTES = 1 << 31  # one request or response may hold several states of ``max_message_bytes``
_LEAVE_S = 1.0  # for the last responses to be acknowledged
_LINK_FEATURES = frozenset(
    {records.CAUSALITY, records.CLOSES_IDLE, records.LINK_GOSSIP, records.RECORD_EDITS, records.SEGMENTS}
)


class NodeSettings(NamedTuple):
    """What a store node takes over from its process."""

    config: RuntimeConfig
    folder: Folder | None
    make_transport: Callable[[], Transport]

    def without_ports(self) -> NodeSettings:
        """Return the settings without the ports and port mappings, which belong to the member."""
        return self._replace(config=dataclasses.replace(self.config, port=0, gossip_port=0, advertise=()))


class StoreNode:
    """A guest with one ``feature``, and its ``Application``. It refuses every request, unless a subclass serves it."""

    # ruff: noqa: D102

    def __init__(self, settings: NodeSettings, feature: str) -> None:
        """Bind the sockets. Raises ConfigError."""
        suffix = "/store"
        label = settings.config.labelled().instance_id.encode()[: MAX_LABEL_BYTES - len(suffix)]
        config = dataclasses.replace(
            settings.config,
            instance_id=label.decode(errors="ignore") + suffix,
            guest=True,
            max_message_bytes=max(settings.config.max_message_bytes, MIN_PAYLOAD_BYTES),
        )
        self.cluster = Cluster(config, in_memory, settings.make_transport(), settings.folder, is_store_node=True)
        self.driver = self.cluster.driver
        self.node = self.driver.node
        self.driver.attach(self)
        self.node.publish_record(replace(self.node.record, features=_LINK_FEATURES | {records.STORE_NODE, feature}))

    def meet(self, member: records.Record) -> None:
        """Connect to a node, such as this process's member, which may be the only one that others can find."""
        self.driver.peer_discovered(member.endpoints, member.node_id)

    async def leave(self) -> None:
        """Say goodbye, and close the sockets."""
        await self.cluster.leave(_LEAVE_S)

    def respond(self, peer: NodeId, response: f.Reply | f.Error) -> None:
        """Send the response to a request."""
        self.node.respond(peer, response)
        self.driver.message_queued(urgent=True)

    def on_incoming(
        self, peer: NodeId, pending_ack: PendingAck | None, frame: f.Request | f.Event | f.Agent | f.Cancel
    ) -> None:
        if isinstance(frame, (f.Request, f.Agent)):
            text = "It only carries the requests to a store."
            self.respond(peer, f.error_frame(frame.call_id, f.ErrorCode.UNDELIVERABLE, text=text))

    def on_call_ended(self, token: asyncio.Future[Any], peer: NodeId, outcome: f.Reply | f.Error | CallFailure) -> None:
        try_set_result(token, outcome)

    def on_member_changed(self, change: MemberChange) -> None:
        pass

    def on_tick(self, late_s: float) -> None:
        pass

    # -- effects that concern agents, events and streams, which it has none of ---------------------------------

    def on_part(self, token: Any, frame: f.AnswerPart) -> None:
        pass

    def on_parts_wanted(self, token: Any) -> None:
        pass

    def on_serving_ended(self, tokens: list[Any]) -> None:
        pass

    def on_events_abandoned(self, peer: NodeId, events: int) -> None:
        pass

    def on_event_finished(self, event: f.Event) -> None:
        pass

    def on_event_dead(self, event: f.Event, reason: str, may_wait: bool) -> None:  # noqa: FBT001
        pass

    def on_pack(self, key: AgentKey) -> None:
        pass

    def on_evicted(self, key: AgentKey, to: NodeId | None, lost: str) -> None:
        pass

    def on_cluster_changed(self) -> None:
        pass
