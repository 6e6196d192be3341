"""One-line bugs that the machines must catch. Each takes a single condition out of a function of the core."""

from __future__ import annotations

import inspect
import textwrap

from tests.simulation import heartbeats
from tests.simulation.mutants import Mutant, nothing
from zmqagents.protocol.agents.traffic import Traffic
from zmqagents.protocol.causality.order import CausalOrder
from zmqagents.protocol.connections.wrong_clocks import WrongClocks
from zmqagents.protocol.gossip.listening import LinkGossip
from zmqagents.protocol.link.events import EventOutbox
from zmqagents.protocol.liveness.failure_detector import FailureDetector
from zmqagents.protocol.liveness.seeking import ReverseDialler
from zmqagents.protocol.receiving import MessageRouter


def without(condition):
    """Compile the function again, without this part of its source."""

    def wrap(original):
        source = textwrap.dedent(inspect.getsource(original))
        assert source.count(condition) == 1, f"{original.__qualname__} has changed: update its mutant"
        defined = {}
        exec(source.replace(condition, ""), original.__globals__, defined)
        return defined[original.__name__]

    return wrap


CAUSALITY = [
    Mutant(
        "forwarded events count as our own", CausalOrder, "_is_settled", without("and event.stamp.node == stamp.node")
    ),
    Mutant("events for other agents are awaited", CausalOrder, "_missing", without("own in stamp.audience and")),
    Mutant("an unmet publisher counts as lost", CausalOrder, "_is_lost", without("and is_overdue")),
]

GOSSIP = [
    Mutant("a connection counts as a link", LinkGossip, "_linked", without("and peer.link.up")),
    Mutant("gossip is served without a link", LinkGossip, "asked", without("and peer.link.up")),
    Mutant("a quiet member stands in", LinkGossip, "_stand_ins", without("and not membership.is_quiet(node_id)")),
]

SEEKING = [
    Mutant("a search awaits an earlier back-off", ReverseDialler, "seek", without("and peer.liveness.seek_wait_s")),
]

POOR_LINKS = [
    Mutant("one late PONG closes a connection", heartbeats, "zmtp_timeout_of", nothing(0.75)),
    Mutant("a slow link gets no time to reconnect", FailureDetector, "_extra_s", nothing(0.0)),
    Mutant("stale seals are no evidence", WrongClocks, "tick", nothing()),
]

FEATURES = [
    Mutant("small events pass any window", Traffic, "_send_event", without("and self._has(node_id, SMALL_EVENTS)")),
    Mutant("deferred small events pass any window", EventOutbox, "take", without("small_events and")),
    Mutant("all peers report suspects", Traffic, "_send_event", without("and self._has(node_id, SUSPECTS)")),
    Mutant("all peers read attachments", MessageRouter, "_use_features", without("and ATTACHMENTS in record.features")),
]
