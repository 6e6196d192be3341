"""One real node among scripted members, which judge it only by what it sends and dials.

A whole cluster passes through some states in milliseconds, such as a connection without a link. A scripted member stays
in any state for as long as a machine wants. Each holds the node to the features in its record.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass

from hypothesis import strategies as st
from msgspec.structs import replace

from tests.property.machines import Machine
from tests.simulation.features import CORE_FEATURES, feature_of
from tests.simulation.steered import lowered
from tests.unit.protocol.builders import make_record
from zmqagents.errors import WireCode
from zmqagents.protocol import effects as e
from zmqagents.protocol.link.link import HandshakeOutcome, Link
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import (
    GOSSIP_PREFIX,
    Delta,
    Heartbeat,
    decode_envelope,
    encode_envelope,
    encode_gossip,
    pack_records,
)
from zmqagents.protocol.wire.records import Phase, encode_record

STEP_S = 0.25  # as often as a node checks its peers
ALL_FEATURES = frozenset(CORE_FEATURES)

_few_features = st.frozensets(st.sampled_from(CORE_FEATURES))
feature_sets = _few_features | _few_features.map(ALL_FEATURES.difference)


def record_of(name, **fields):
    """Return the record of a member with a machine of its own, and one pinned agent."""
    record = make_record(
        name,
        label=name,
        pinned=[f"pinned/{name}"],
        endpoints=(f"data://{name}-host",),
        gossip_endpoints=(f"gossip://{name}-host",),
    )
    return replace(record, **{"features": ALL_FEATURES, **fields})


@dataclass
class Dial:
    """One of the node's outgoing connections."""

    endpoint: str
    since_s: float
    is_up: bool = False


class Member:
    """The other end of a link. It responds at once, and vouches for everybody, so that nobody is declared dead."""

    def __init__(self, world, name, **fields):
        self.world = world
        self.name = name
        self.record = record_of(name, **fields)
        self.node_id = self.record.node_id
        self.link = Link(self.node_id, world.node.node_id, 1, world.limits.link)
        self.path = None
        """The node's name for their connection."""
        self.ignores_greetings = False
        self.serves_gossip = False
        self.is_in_sync = True
        self.received = []
        """Frames, until a machine clears them."""
        self.gossip_received = 0
        world.members.append(self)

    def __repr__(self):
        return self.name

    @property
    def is_linked(self):
        return self.link.up and self.path is not None

    @property
    def is_full_member(self):
        return not self.record.quiet and self.record.phase is Phase.ACTIVE

    def has_received(self, kind):
        return any(isinstance(frame, kind) for frame in self.received)

    def sees(self, feature):
        """6.1: a peer that hasn't announced a feature never sees its effects."""
        assert feature in self.record.features, f"{self} sees an effect of {feature}, which it has not announced"
        self.world.seen[feature] += 1

    # -- what it does ------------------------------------------------------------------------------------------

    def announce(self, **fields):
        """Change the record, which reaches the node by another member's gossip."""
        self.record = replace(self.record, version=self.record.version + 1, **fields)
        delta = Delta(self.world.seed.node_id, [encode_record(self.record)])
        self.world.node.receive_gossip(encode_gossip(delta), self.world.now_s)
        self.world.exchange()

    def connect(self):
        """Dial the node unless they are connected, and greet it."""
        self.path = self.path or self.node_id
        self.ignores_greetings = False
        self._greet(self.link.peer_session)
        self.world.exchange()

    def disconnect(self):
        """Close its own connection. The link outlasts that."""
        if self.path == self.node_id:
            self.path = None
            self.world.node.send_failed(self.node_id, self.world.now_s)

    def connect_briefly(self):
        self.connect()
        self.disconnect()

    def end_link(self):
        """Keep the connection, but have no link until ``connect``."""
        self.connect()
        self.send(f.Bye(WireCode.ILLEGAL_NOW, "scripted"))
        self.reset()
        self.ignores_greetings = True

    def reset(self):
        self.link.reset(self.link.session + 1)
        self.serves_gossip = False

    def send(self, *controls):
        self.put(encode_envelope(self.link.envelope(controls)))

    def put(self, parts):
        if self.path is not None:
            self.world.node.receive(self.path, parts, self.world.now_s)

    def heartbeat(self):
        table = self.world.node.membership
        live_count = table.live_count if self.is_in_sync else table.live_count + 1
        return encode_gossip(Heartbeat(self.node_id, self.record.version, live_count, table.digest, 0))

    def _greet(self, known_session):
        self.link.path_usable()
        self.send(f.Hello(1, 1, "default", known_session, encode_record(self.record)))

    # -- how it responds ---------------------------------------------------------------------------------------

    def receive(self, parts):
        if parts[0] == GOSSIP_PREFIX:
            self.gossip_received += 1
            return
        envelope = decode_envelope(parts)
        fresh = []
        if not self.ignores_greetings:
            fresh = self.link.receive(envelope, self.world.now_s)
        frames = [*envelope.frames, *(frame for _, frame in fresh)]  # also those that came in segments
        self.received += frames
        for feature in filter(None, map(feature_of, frames)):
            self.sees(feature)
        for number, frame in fresh:
            self.handle(number, frame)
        if not envelope.first and not self.ignores_greetings:
            for frame in envelope.frames:
                self._respond(envelope.session, frame)

    def handle(self, number, frame):
        """Take a data frame."""

    def _respond(self, session, frame):
        match frame:
            case f.Hello():
                self._welcome(session, frame.known_session)
            case f.Welcome():
                self.link.welcome(session, frame.known_session)
            case f.Ping():
                self.send(*self.link.response_to(frame, self.world.now_s))
            case f.Probe():
                self.send(f.Probed(frame.token, frame.node, True))
            case f.SyncPull():
                self.send(f.SyncPush(frame.token, True, [], pack_records([])))
            case f.Listen():
                self.serves_gossip = bool(frame.nodes)

    def _welcome(self, session, known_session):
        outcome = self.link.hello(session, known_session)
        if outcome is HandshakeOutcome.RESET_FIRST:
            self.reset()
            outcome = self.link.hello(session, 0)
        if outcome is HandshakeOutcome.SEND_HELLO:
            self._greet(0)
        elif outcome is HandshakeOutcome.ADOPTED:
            self.send(f.Welcome(1, "default", session, encode_record(self.record)))


class Neighbourhood(Machine):
    """The node's shell. Its dials get no response, except at the endpoints in ``reachable``."""

    def __init__(self):
        super().__init__()
        self.patches = ExitStack()
        self.now_s = 100.0
        self.members = []
        self.reachable = {}
        """Members, by endpoint."""
        self.dials = {}
        """By path, or by the endpoint of a PUB."""

    def start_node(self, limits, thresholds, name="node"):
        """Start the node, and a seed that always has a link with it."""
        self.patches.enter_context(lowered(thresholds))
        self.limits = limits
        self.node = Node(record_of(name), limits, now_s=self.now_s)
        self.seed = Member(self, "seed")
        self.open(self.seed, self.seed.record.gossip_endpoints)
        self.seed.connect()

    def open(self, member, endpoints):
        self.reachable.update(dict.fromkeys(endpoints, member))

    def dials_to(self, endpoints):
        return [dial for dial in self.dials.values() if dial.endpoint in endpoints]

    def is_heard(self, member):
        return any(dial.is_up for dial in self.dials_to(member.record.gossip_endpoints))

    def pass_time(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            self.now_s += STEP_S
            if self.now_s.is_integer():
                self._beat()
            self.node.tick(self.now_s)
            self.exchange()

    def _beat(self):
        for member in self.members:
            if self.is_heard(member):
                self.node.receive_gossip(member.heartbeat(), self.now_s)
            if member.serves_gossip:
                member.put(member.heartbeat())

    def exchange(self):
        """Carry messages until nobody has anything to send."""
        while True:
            self._complete_dials()
            for member in self.members:
                for parts in member.link.transmit(self.now_s):
                    member.put(parts)
            if not self.node.has_output:
                return
            for effect in self.node.take_effects():
                self._perform(effect)
            for path, parts in self.node.transmit(self.now_s):
                self._carry(path, parts)

    def _carry(self, path, parts):
        for member in self.members:
            if member.path == path:
                member.receive(parts)
                return
        self.node.send_failed(path, self.now_s)

    def _complete_dials(self):
        for key, dial in self.dials.items():
            if dial.is_up or dial.endpoint not in self.reachable:
                continue
            dial.is_up = True
            if key == dial.endpoint:
                self.node.gossip_up(key, self.now_s)
            else:
                member = self.reachable[dial.endpoint]
                member.disconnect()  # it keeps one connection
                member.path = key
                self.node.path_up(key, self.now_s)

    def _perform(self, effect):
        match effect:
            case e.OpenPath(path, endpoint):
                self.dials[path] = Dial(endpoint, self.now_s)
            case e.Subscribe(endpoint):
                self.dials[endpoint] = Dial(endpoint, self.now_s)
            case e.ClosePath(key) | e.Unsubscribe(key):
                del self.dials[key]
                for member in self.members:
                    if member.path == key:
                        member.path = None
            case e.MessageRejected():
                raise AssertionError(f"the node rejects a scripted message: {effect}")

    def teardown(self):
        with self.patches:
            super().teardown()
