"""Builds peers as ``peers()`` reports them, and a runtime to report them."""

from __future__ import annotations

from typing import Any
from unittest import mock

from zmqagents import ZmqAgentRuntime
from zmqagents.protocol.connections.handshake import VERSIONS
from zmqagents.runtime.cluster.membership import PeerInfo
from zmqagents.runtime.internals import RuntimeInternals

USUAL: dict[str, Any] = {
    "instance_id": "worker-1",
    "node_id": "ab" * 16,
    "endpoint": "tcp://127.0.0.1:5000",
    "agent_types": (),
    "source": "mdns",
    "connected": True,
    "state": "up",
    "path": "direct",
    "forwarder": "",
    "endpoints": ("tcp://127.0.0.1:5000",),
    "gossip_endpoints": (),
    "hosted": (),
    "pinned": (),
    "reads": {},
    "protocol": VERSIONS,
    "load": 0,
    "max_message_bytes": 128 << 20,
    "started_ms": 1,
}


def a_peer(**told: Any) -> PeerInfo:
    """An ordinary peer with these fields overridden."""
    return PeerInfo(**{**USUAL, **told})


def a_runtime() -> Any:
    """A mock of a runtime that misses no host."""
    runtime = mock.create_autospec(ZmqAgentRuntime, instance=True)
    runtime._internals = mock.create_autospec(RuntimeInternals, instance=True)
    runtime._internals.absent_hosts.return_value = []
    return runtime
