"""A peer that hasn't announced a feature never sees its effects (SPEC.md section 6.1).

Each rule tempts the node to use a feature. Its peers' features are drawn in complementary pairs, so every rule meets
both cases. Whatever effect a peer notices goes through ``Member.sees``.
"""

from __future__ import annotations

from itertools import count

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize, rule
from msgspec.structs import replace

from tests.property import mutants
from tests.property.machines import assert_caught, assert_seen, walk
from tests.property.neighbourhood import ALL_FEATURES, STEP_S, Member, Neighbourhood, feature_sets
from tests.unit.protocol.builders import event
from zmqagents.protocol.causality.ancestry import audience_of, origin_of
from zmqagents.protocol.causality.order import Waiter
from zmqagents.protocol.link.events import EventLimits
from zmqagents.protocol.link.fragments import FragmentLimits
from zmqagents.protocol.link.link import LinkLimits
from zmqagents.protocol.link.windows import weight_of_event
from zmqagents.protocol.state import NodeLimits
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.attached import MIN_BYTES, Attached
from zmqagents.protocol.wire.records import CENSUS_REPORTS, SEGMENTS, SMALL_EVENTS, SUSPECTS, CensusReport, HostedType

SMALL_BYTES = 50_000
WINDOW_BYTES = 80_000
MIN_PIECE_BYTES = 65_536
MAX_LOSSES = 8
THRESHOLDS = {"SMALL_BYTES": SMALL_BYTES, "CLIQUE_MAX": 2, "IDLE_AFTER_S": 2.0, "MAX_DIALLED": 0}
LIMITS = NodeLimits(
    link=LinkLimits(fragments=FragmentLimits(whole_bytes=WINDOW_BYTES)),
    events=EventLimits(window_bytes=WINDOW_BYTES),
)
PAYLOADS = {
    "empty": b"",
    "large": bytes(2 * WINDOW_BYTES),
    "small picture": Attached([b'"', b'"'], [[bytes(MIN_BYTES)]]),
    "large picture": Attached([b'"', b'"'], [[bytes(WINDOW_BYTES)]]),
}

payloads = st.sampled_from(list(PAYLOADS))


class Host(Member):
    """Also notices the effects that no single frame shows. Its handlers run until ``finish_event``."""

    def __init__(self, world, name, **fields):
        super().__init__(world, name, **fields)
        self.unfinished = {}
        """The weights of events, by sequence number."""
        self.missing_bytes = {}
        self.arrived = set()

    def reset(self):
        super().reset()
        self.unfinished.clear()

    def finish_event(self, index):
        if self.unfinished:
            number = list(self.unfinished)[index]
            del self.unfinished[number]
            self.link.send(f.EventDone([number]))

    def handle(self, number, frame):
        match frame:
            case f.Event():
                self._take_event(number, frame, weight_of_event(frame))
            case f.Large():
                self.missing_bytes[number] = frame.packed_bytes or frame.size_bytes
                self._take_event(number, frame.frame, weight_of_event(frame.frame) + frame.size_bytes)
            case f.Piece():
                self.missing_bytes[frame.number] -= len(frame.payload)
                if self.missing_bytes[frame.number] and len(frame.payload) < MIN_PIECE_BYTES:
                    self.sees(SEGMENTS)
            case f.Census():
                self.link.send(f.Claim(frame.token, True, []))

    def _take_event(self, number, frame, weight_bytes):
        weights = self.unfinished.values()
        if sum(weights) >= WINDOW_BYTES:
            self.sees(SMALL_EVENTS)
            assert weight_bytes <= SMALL_BYTES, "a large event passes a full window"
            assert sum(weight for weight in weights if weight <= SMALL_BYTES) < WINDOW_BYTES
        if frame.losses > MAX_LOSSES:
            self.sees(SUSPECTS)
        self.unfinished[number] = weight_bytes
        self.arrived.add(frame.message_id)


class Features(Neighbourhood):
    @initialize(dialled=feature_sets, dialling=feature_sets, first=payloads)
    def start(self, dialled, dialling, first):
        """The node dials two of the hosts. The other two dial it, and it can't hear their PUB."""
        self.start_node(LIMITS, THRESHOLDS)
        self.numbers = count(1)
        drawn = [dialled, ALL_FEATURES - dialled, dialling, ALL_FEATURES - dialling]
        self.hosts = [Host(self, f"host{number}", features=features) for number, features in enumerate(drawn)]
        for host in self.hosts[:2]:
            self.open(host, host.record.endpoints + host.record.gossip_endpoints)
            self.node.peer_discovered(host.record.endpoints, host.node_id, self.now_s)
            host.announce()
        for host in self.hosts[2:]:
            host.announce()
            self.deliver(host, first)  # it is queued before any greeting
            host.connect()
        self.stranger = Member(self, "unconnected")
        self.open(self.stranger, self.stranger.record.gossip_endpoints)

    def deliver(self, host, payload, losses=0):
        frame = event(f"event{next(self.numbers)}", host.record.pinned)
        cause = f.CausalPast(origin_of(self.node.node_id), ())
        self.node.deliver(replace(frame, payload=PAYLOADS[payload], losses=losses, cause=cause), self.now_s)
        self.exchange()
        return frame.message_id

    @rule(payloads=st.lists(payloads, min_size=1, max_size=4))
    def publish(self, payloads):
        """A publisher is told to wait unless its event can leave."""
        admitted = []
        for host in self.hosts:
            for payload in payloads:
                has_capacity = self.node.can_publish(host.node_id, small=len(PAYLOADS[payload]) < SMALL_BYTES)
                message_id = self.deliver(host, payload)
                if has_capacity:
                    admitted.append((host, message_id))
        self.pass_time(STEP_S)
        for host, message_id in admitted:
            assert message_id in host.arrived, f"the publisher was not told to wait for {host}"

    @rule(index=st.sampled_from([0, -1]))
    def finish_event(self, index):
        for host in self.hosts:
            host.finish_event(index)
        self.exchange()

    @rule(losses=st.sampled_from([MAX_LOSSES, 0]))
    def lose_links_with_an_event(self, losses):
        for host in self.hosts:
            self.deliver(host, "empty", losses)
            host.end_link()
            host.connect()
        self.pass_time(1.0)

    @rule(payload=payloads)
    def lose_connections_with_an_event(self, payload):
        for host in self.hosts[2:]:
            host.path = None
            self.deliver(host, payload)
            host.connect()

    @rule()
    def wait_for_causes_and_effects(self):
        agent = "pinned/node"
        causes = tuple(f.Stamp(host.node_id, b"", next(self.numbers), audience_of([agent])) for host in self.hosts)
        waiter = Waiter(agent, causes, None, self.now_s, lambda: None)
        self.node.order.hold(waiter)
        self.node.idle_wait().step(self.now_s)
        self.pass_time(STEP_S)
        self.node.order.resume(waiter, starts=False)

    @rule(own=feature_sets)
    def take_census(self, own):
        """To save a connection, the node awaits reports. A host that publishes none must be asked at once."""
        agent_type = f"type{next(self.numbers)}"
        types = {agent_type: HostedType("by_key", 1)}
        self.node.publish_record(replace(self.node.record, types=types, features=own))
        for member in [*self.hosts, self.stranger]:
            member.announce(types=types)
            member.received.clear()
        agents = (f"{agent_type}/{number}" for number in count())
        agent = next(agent for agent in agents if self.node.agents.locations.target(agent) == self.node.node_id)
        self.node.deliver(event(agent_type, [agent]), self.now_s)
        self.pass_time(2 * STEP_S)
        for host in self.hosts:
            if not host.has_received(f.Census):
                host.sees(CENSUS_REPORTS)
        self.stranger.announce(censuses={agent_type: CensusReport(self.node.directory.view(agent_type), b"")})
        self.pass_time(1.0)
        assert (agent_type in self.node.record.censuses) == (CENSUS_REPORTS in own)

    @rule()
    def send_unwanted_gossip(self):
        for host in self.hosts:
            host.put(host.heartbeat())
        self.exchange()

    @rule()
    def fall_idle(self):
        while any(host.unfinished for host in self.hosts):
            self.finish_event(0)
        self.pass_time(6.0)

    def finish(self):
        self.fall_idle()


@pytest.mark.slow
def test_each_link_keeps_to_the_features_of_its_receiver():
    assert_seen(walk(Features, examples=200, steps=12), ALL_FEATURES)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.FEATURES, ids=str)
def test_mutant_is_caught(mutant):
    assert_caught(mutant, Features, steps=12)
