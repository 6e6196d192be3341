"""Everything that a peer can grow stays within its bound."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from tests.simulation.invariants.base import Invariant
from tests.simulation.process import Process
from zmqagents.protocol.connections.candidates import RULES
from zmqagents.protocol.link.calls import MAX_STALE_DEADLINES
from zmqagents.protocol.link.link import Link
from zmqagents.protocol.link.peer import Peer
from zmqagents.protocol.link.windows import EXCESS
from zmqagents.protocol.liveness.suspicion import MAX_PENDING_PROBES
from zmqagents.protocol.members.directory import MAX_CACHED_TOPICS
from zmqagents.protocol.members.membership import MAX_TOMBSTONES
from zmqagents.protocol.node import MAX_CONTROLS
from zmqagents.protocol.wire.bounds import MAX_EVENT_HOPS
from zmqagents.protocol.wire.records import Phase

Size: TypeAlias = tuple[str, int, int]
"""What is measured, how much there is of it, and how much there may be."""

MOST_WAITING = 4_096  # events that wait for a route: what a run publishes while one node is stalled
ANSWERS = 256  # replies, EVENT_DONEs and CANCELs wait for no window: as many as there are handlers, and calls given up


class Bounded(Invariant):
    """Nothing in a node ever exceeds its bound; a subclass says what it measures."""

    def check(self) -> None:
        for process in self.run.alive:
            for what, size, bound in self.sizes(process):
                if size > bound:
                    raise self.fail(f"{process.name}: {what} holds {size}, more than {bound}")

    def sizes(self, process: Process) -> Iterator[Size]:
        """The current sizes."""
        raise NotImplementedError


class BoundedTables(Bounded):
    """What a node knows of others."""

    name = "bounded tables"

    def sizes(self, process: Process) -> Iterator[Size]:
        node = process.node
        dialling, suspicions, router = node._dialling, node._lost.detector.suspicions, node.agents
        lives, members = len(self.run.lives), node.membership.live_count
        agents = len(self.run.agents) + lives
        yield "tombstones", len(node.membership._tombstones), min(MAX_TOMBSTONES, lives)
        yield "members", members, lives
        yield "peers", len(node._state.peers), lives + self.run.max_strangers
        yield "deadlines", len(node.pending._deadlines), 2 * len(node.pending) + MAX_STALE_DEADLINES + 1
        yield "cached topics", len(node.directory._topics), MAX_CACHED_TOPICS
        yield "cached homes", sum(map(len, node.directory._homes.values())), agents
        yield "dials", len(dialling.data), 3 * lives
        yield "sighted nodes", len(dialling.discovered), lives
        for reason, candidates in dialling.candidates._nodes.items():
            yield f"{reason.name.lower()} candidates", len(candidates), min(RULES[reason].max_count, lives)
        departing = len(node._departures._until_s)  # listened to until their last messages have arrived
        yield "gossip dials", len(dialling.gossip.nodes()), members + departing
        yield "suspicions", len(suspicions._suspects), members
        yield "questions", len(suspicions._questions), MAX_PENDING_PROBES
        yield "heartbeats that differ", len(node._sync._mismatches), members
        yield "agents", len(router.activations), agents
        yield "claims", len(router.claims._entries) + len(router.claims._contested), 2 * agents
        yield "locations", len(router.locations._known), agents
        yield "ways of events", len(router.routes.flows), agents * (1 + lives * MAX_EVENT_HOPS)
        yield "events that wait", router.routes.waiting, MOST_WAITING
        if node.record.phase is Phase.ACTIVE:  # a leaving node interrupts handlers
            yield "copies of events that run", len(router.arrivals.duplicates.copies), len(process.listening)


class BoundedQueues(Bounded):
    """What waits for a peer, or came from it."""

    name = "bounded queues"
    cheap = True

    def sizes(self, process: Process) -> Iterator[Size]:
        for peer in process.node._state.peers.values():
            if not self._is_at_rest(peer):
                yield from self._peer_sizes(peer)

    def _is_at_rest(self, peer: Peer) -> bool:
        """Whether there is nothing to measure, as for most of them at most times."""
        link, reassembler = peer.link, peer.reassembler
        return not (
            (link._unacked or link._queued or peer.controls or peer.outbox._events or peer.outbox._later)
            or (peer.handling.done or peer.handling.load.count or reassembler._incoming or reassembler._started_bytes)
        )

    def _peer_sizes(self, peer: Peer) -> Iterator[Size]:
        yield "controls", len(peer.controls), MAX_CONTROLS
        yield "unfinished events", len(peer.outbox._events), peer.outbox._limits.window_events + MAX_EVENT_HOPS
        yield "events that wait for room", len(peer.outbox) - len(peer.outbox._events), MOST_WAITING
        yield "events being handled", len(peer.handling), EXCESS * peer.outbox._limits.window_events + 1
        yield "events done", len(peer.handling.done), EXCESS * peer.outbox._limits.window_events + 1
        yield (
            "large frames on their way here",
            len(peer.reassembler._incoming),
            2 * EXCESS * peer.outbox._limits.window_events,
        )
        if sum(one.payload is not None for one in peer.reassembler._incoming.values()) != 1:  # one is always allowed
            yield "bytes of pieces", peer.reassembler._started_bytes, peer.reassembler._limits.shared_bytes
        yield from self._link_sizes(peer.link)

    def _link_sizes(self, link: Link) -> Iterator[Size]:
        window = link._limits.window_frames
        yield "frames on their way", len(link._unacked), window
        yield "bytes on their way", link._inflight_bytes if len(link._unacked) > 1 else 0, link._limits.window_bytes
        yield "frames that wait", len(link._queued), window + ANSWERS
