"""A forwarder's metrics in Prometheus's text format 0.0.4."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from zmqagents._version import __version__
from zmqagents.protocol.relay.relay import Relay

_PREFIX = "zmqagents_forwarder_"


class ForwarderStatus(NamedTuple):
    """A forwarder at one moment."""

    relay: Relay
    """The relay, which has the attached nodes and the counters."""
    uptime_s: float
    queued_messages: int
    """The number of messages queued for slow readers."""
    queued_bytes: int
    """The size of the queued messages, and of large messages that are being sent."""


def exposition(status: ForwarderStatus) -> str:
    """Render the metrics page. Labels never contain texts from peers, so their number is limited."""
    relay = status.relay
    counters = relay.counters
    lines = [
        *_metric("info", "gauge", "Version of the program.", {f'version="{__version__}"': 1}),
        *_metric("uptime_seconds", "gauge", "Time since the start.", round(status.uptime_s, 3)),
        *_metric("attached_nodes", "gauge", "Nodes attached now.", len(relay.attached)),
        *_metric("max_nodes", "gauge", "Maximum number of attached nodes.", relay.limits.max_nodes),
        *_metric("listened", "gauge", "Gossip subscriptions between nodes.", relay.listened),
        *_metric("draining", "gauge", "1 during graceful shutdown.", int(relay.draining)),
        *_metric("attached_total", "counter", "Nodes attached since the start.", counters.attached),
        *_metric("relayed_envelopes_total", "counter", "Envelopes relayed.", counters.envelopes),
        *_metric("relayed_gossip_total", "counter", "Gossip messages relayed, by receiver.", counters.gossip),
        *_metric("relayed_bytes_total", "counter", "Bytes relayed.", counters.relayed_bytes),
        *_metric("strays_total", "counter", "Invalid messages received.", counters.invalid_messages),
        *_metric("dropped_total", "counter", "Messages dropped.", _labelled("reason", counters.dropped)),
        *_metric("refused_total", "counter", "Nodes refused.", _labelled("reason", counters.refused)),
        *_metric("queued_messages", "gauge", "Messages queued for slow receivers.", status.queued_messages),
        *_metric("queued_bytes", "gauge", "Bytes of queued and large in-flight messages.", status.queued_bytes),
    ]
    return "\n".join(lines) + "\n"


def _labelled(label: str, counts: Mapping[str, int]) -> dict[str, float]:
    return {f'{label}="{name.lower().replace(" ", "_")}"': count for name, count in sorted(counts.items())}


def _metric(name: str, kind: str, text: str, value: float | Mapping[str, float]) -> list[str]:
    values = value if isinstance(value, Mapping) else {"": value}
    lines = [f"# HELP {_PREFIX}{name} {text}", f"# TYPE {_PREFIX}{name} {kind}"]
    return lines + [f"{_PREFIX}{name}{f'{{{label}}}' if label else ''} {number}" for label, number in values.items()]
