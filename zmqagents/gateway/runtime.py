"""A runtime whose agents are proxies for those of a gRPC worker. It forwards messages without decoding them.

Each worker is thus a member: placement, flow control and subscriptions need no second implementation.
"""

from __future__ import annotations

from typing import Unpack

from autogen_core import AgentId
from msgspec.structs import replace

from zmqagents.config import Settings
from zmqagents.errors import ConfigError
from zmqagents.gateway.tracing import tracer_provider
from zmqagents.protocol.members.placement import Policy
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.serialization import OpaquePayload, OpaquePayloads, PayloadRegistry, content_types

__all__ = ["JSON", "PROTOBUF", "OpaquePayload", "OpaqueRuntime"]

JSON = content_types.JSON
PROTOBUF = content_types.PROTOBUF


class OpaqueRuntime(ZmqAgentRuntime):
    """A runtime whose messages and responses are all ``OpaquePayload``."""

    def __init__(self, readable: tuple[str, ...], largest_bytes: int, **settings: Unpack[Settings]) -> None:
        """Create a runtime whose final readers take the content types ``readable``, best first.

        ``largest_bytes`` is the size of the largest message that they read.
        """
        self._readable = readable
        self._largest_bytes = largest_bytes
        settings["traces"] = "standard"  # the other styles describe payloads, which are opaque here
        super().__init__(tracer_provider=tracer_provider(), **settings)
        # A worker that reconnects keeps its name, and overlaps with its earlier member. That is no accidental sharing.
        self._registry.given_name = f"gateway-{id(self)}"

    def _make_payloads(self) -> PayloadRegistry:
        return OpaquePayloads(self._readable)

    async def join(self) -> None:
        """Start the runtime, and announce the maximum message size."""
        await self.start()
        running = self._lifecycle.require_running()
        running.node.publish_record(replace(running.node.record, max_payload_bytes=self._largest_bytes))
        running.driver.perform()

    @property
    def endpoint(self) -> str:
        """Where others reach its node, once it is started."""
        return self._lifecycle.require_running().node.record.endpoints[0]

    @property
    def is_member(self) -> bool:
        """Whether it has joined the cluster, and not left it."""
        return self._lifecycle.joined is not None

    def policy_of(self, agent_type: str) -> str:
        """Return the placement policy that other processes use for a type, which this one must match.

        Raises ConfigError if that takes agents that migrate their state.
        """
        policy = self._lifecycle.require_running().node.directory.policy(agent_type)
        if policy is Policy.REBALANCE:
            raise ConfigError(
                f"other processes place agents of type {agent_type!r} by 'rebalance', and agents of gRPC workers can't"
                " migrate their state: use 'by_key' there"
            )
        return policy.value if isinstance(policy, Policy) else Policy.BY_KEY.value

    def is_hosted_elsewhere(self, agent_type: str) -> bool:
        """Return whether another process hosts the type. The earlier member of a reconnected worker is no other."""
        others = (peer for peer in self.peers() if peer.instance_id != self.config.instance_id)
        return any(agent_type in peer.agent_types for peer in others)

    def enter(self, agent: AgentId) -> bool:
        """Admit a direct call if the agent is active here, and return whether it is. If so, ``left`` must follow."""
        joined = self._lifecycle.joined
        return joined is not None and joined.node.agents.enter_active(str(agent))

    def left(self, agent: AgentId) -> None:
        """End a call that ``enter`` has admitted."""
        running = self._lifecycle.running
        if running is not None:
            running.client.left(str(agent))

    async def leave(self, drain_s: float, delivery_s: float = 0.0) -> None:
        """Stop the runtime, with time limits for handlers and for delivery. Does nothing if it is stopped."""
        if self._lifecycle.started:
            await self._lifecycle.stop_quickly(drain_s, delivery_s)
