"""How updates spread in small and large clusters (SPEC.md section 6.3)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol import effects as e
from zmqagents.protocol.connections.discovered import UNKNOWN_EVERY_S
from zmqagents.protocol.gossip.deltas import DELTA_EVERY_S, GATHER_S
from zmqagents.protocol.gossip.subscriptions import SHED_ABOVE
from zmqagents.protocol.gossip.sync import MIN_SYNCED_PEERS
from zmqagents.protocol.members.membership import MAX_PUSH_BYTES
from zmqagents.protocol.members.overlay import FULL_MESH_MAX
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire import frames as f
from zmqagents.protocol.wire.codec import (
    Delta,
    Heartbeat,
    decode_envelope,
    decode_gossip,
    encode_envelope,
    encode_gossip,
    pack_records,
)
from zmqagents.protocol.wire.frames import DeathEntry
from zmqagents.protocol.wire.ids import NodeId
from zmqagents.protocol.wire.records import Phase, Record, encode_record

SOURCE = node_id("source")
LARGE = FULL_MESH_MAX + 36


def member(name: int | str, version: int = 1, phase: Phase = Phase.ACTIVE, label: str = "") -> Record:
    return make_record(
        name, version, phase, label=label, endpoints=(f"data://{name}",), gossip_endpoints=(f"gossip://{name}",)
    )


class Listener:
    """A node that hears gossip, and what it publishes."""

    def __init__(self, members: int) -> None:
        self.now_s = 100.0
        self.node = Node(member("own"), now_s=self.now_s)
        if members > 1:
            self.hear(*(member(number) for number in range(members - 1)))
        self.pass_time(1.0)

    def hear(self, *records: Record, dead: Sequence[DeathEntry] = ()) -> None:
        delta = Delta(SOURCE, [encode_record(record) for record in records], list(dead))
        self.node.receive_gossip(encode_gossip(delta), self.now_s)

    def beat(self, name: int | str) -> None:
        """A heartbeat whose digest is like nobody's."""
        self.node.receive_gossip(encode_gossip(Heartbeat(node_id(name), 1, 9, bytes(8), 0)), self.now_s)

    def pass_time(self, seconds: float) -> list[e.Effect]:
        """Ticks as they are due; what they and earlier inputs made. Gossip connections are up at once."""
        effects = self._take()
        end_s = self.now_s + seconds
        while (at_s := max(self.node.wake_s, self.now_s)) <= end_s:
            self.now_s = at_s
            self.node.tick(self.now_s)
            effects += self._take()
        self.now_s = end_s
        return effects

    def _take(self) -> list[e.Effect]:
        effects = self.node.take_effects()
        for effect in effects:  # which grows
            if isinstance(effect, e.Subscribe):
                self.node.gossip_up(effect.endpoint, self.now_s)
                effects += self.node.take_effects()
        return effects

    def say(self, name: int | str, *frames: f.Frame, session: int = 1) -> list[f.Frame]:
        """Frames come from that member on its own connection; returns what is sent to it."""
        source = node_id(name)
        envelope = f.Envelope(source, node_id("own"), session, 0, 0, 0, list(frames))
        self.node.receive(source, encode_envelope(envelope), self.now_s)
        sent = [decode_envelope(parts) for path, parts in self.node.transmit(self.now_s) if path == source]
        return [frame for envelope in sent for frame in envelope.frames]

    def greet(self, record: Record) -> list[f.Frame]:
        hello = f.Hello(1, 1, "default", 0, encode_record(record))
        return self.say(record.instance_id or "?", hello)


def deltas(effects: Iterable[e.Effect]) -> list[Delta]:
    heard = [decode_gossip(effect.parts) for effect in effects if isinstance(effect, e.Publish)]
    return [one for one in heard if isinstance(one, Delta)]


def told(effects: Iterable[e.Effect]) -> list[bytes]:
    return [encoded for delta in deltas(effects) for encoded in delta.records]


def subscribed(effects: Iterable[e.Effect]) -> set[str]:
    there: set[str] = set()
    for effect in effects:
        if isinstance(effect, e.Subscribe):
            there.add(effect.endpoint)
        elif isinstance(effect, e.Unsubscribe):
            there.remove(effect.endpoint)
    return there


class TestRelaying:
    def test_record_is_relayed_once_in_a_large_cluster(self) -> None:
        listener = Listener(LARGE)
        news = member(3, version=2)
        listener.hear(news)
        assert told(listener.pass_time(5.0)) == [encode_record(news)]

    def test_record_is_not_relayed_in_a_small_cluster(self) -> None:
        listener = Listener(FULL_MESH_MAX)
        listener.hear(member(3, version=2))
        assert told(listener.pass_time(5.0)) == []

    def test_known_record_is_not_relayed(self) -> None:
        listener = Listener(LARGE)
        listener.hear(member(3, version=2))
        listener.pass_time(5.0)
        for version in (1, 2):
            listener.hear(member(3, version=version))
        assert told(listener.pass_time(5.0)) == []

    def test_simultaneous_updates_share_a_delta_with_the_newest_of_each_node(self) -> None:
        listener = Listener(LARGE)
        listener.hear(member(3, version=2), member(4, version=2))
        listener.pass_time(GATHER_S / 2)
        listener.hear(member(3, version=3))
        [delta] = deltas(listener.pass_time(1.0))
        assert delta.records == [encode_record(member(3, version=3)), encode_record(member(4, version=2))]

    def test_rate_of_deltas_is_bounded(self) -> None:
        listener = Listener(LARGE)
        effects: list[e.Effect] = []
        for version in range(2, 202):
            listener.hear(member(3, version=version))
            effects += listener.pass_time(0.01)
        assert len(deltas(effects)) <= 2.0 / DELTA_EVERY_S + 1

    def test_delta_is_no_larger_than_a_push(self) -> None:
        listener = Listener(LARGE)
        large = [
            make_record(number, 2, pinned=[f"worker/{'k' * 900}{key}" for key in range(90)]) for number in range(3)
        ]
        listener.hear(*large)
        found = deltas(listener.pass_time(1.0))
        assert [len(delta.records) for delta in found] == [1, 1, 1]
        assert all(len(encoded) < MAX_PUSH_BYTES for delta in found for encoded in delta.records)

    def test_departure_is_relayed_as_the_record_that_says_left(self) -> None:
        listener = Listener(LARGE)
        left = member(3, version=2, phase=Phase.LEFT)
        listener.hear(left)
        [delta] = deltas(listener.pass_time(1.0))
        assert (delta.records, delta.dead) == ([encode_record(left)], [])

    def test_death_is_relayed_once(self) -> None:
        listener = Listener(LARGE)
        listener.hear(dead=[(node_id(3), 1)])
        listener.hear(dead=[(node_id(3), 1)])
        assert listener.node.membership.get(node_id(3)) is None
        assert [delta.dead for delta in deltas(listener.pass_time(5.0))] == [[(node_id(3), 1)]]

    def test_death_of_an_unknown_node_is_not_relayed(self) -> None:
        listener = Listener(LARGE)
        listener.hear(dead=[(node_id("nobody"), 1)])
        assert deltas(listener.pass_time(5.0)) == []

    def test_own_death_is_refuted_and_not_relayed(self) -> None:
        listener = Listener(LARGE)
        listener.hear(dead=[(node_id("own"), 1)])
        [delta] = deltas(listener.pass_time(5.0))
        assert (delta.records, delta.dead) == ([listener.node.membership.own_encoded], [])
        assert listener.node.record.version == 2

    def test_illegal_record_does_not_affect_the_others(self) -> None:
        listener = Listener(LARGE)
        news = encode_record(member(3, version=2))
        listener.node.receive_gossip(encode_gossip(Delta(SOURCE, [b"\xff", news])), listener.now_s)
        effects = listener.pass_time(1.0)
        assert told(effects) == [news]
        assert [stray.peer for stray in effects if isinstance(stray, e.MessageRejected)] == [SOURCE]

    def test_newcomer_that_greets_is_published(self) -> None:
        for size in (5, LARGE):
            listener = Listener(size)
            newcomer = member("new", label="new")
            listener.greet(newcomer)
            assert told(listener.pass_time(1.0)) == [encode_record(newcomer)]


class TestJoining:
    def test_table_that_a_newcomer_receives_is_not_relayed(self) -> None:
        newcomer = Listener(1)
        newcomer.greet(member("seed", label="seed"))
        newcomer.pass_time(1.0)
        table = [encode_record(member(number)) for number in range(LARGE)]
        newcomer.say("seed", f.SyncPush(1, True, [], pack_records(table)))
        assert newcomer.node.membership.live_count == LARGE + 2
        assert told(newcomer.pass_time(5.0)) == []

    def test_newcomer_listens_only_to_its_neighbours_from_the_start(self) -> None:
        newcomer = Listener(1)
        newcomer.hear(*(member(number) for number in range(LARGE)))
        effects = newcomer.pass_time(1.0)
        assert 8 <= len(subscribed(effects)) <= 20
        assert not any(isinstance(effect, e.Unsubscribe) for effect in effects)

    def test_newcomer_is_synchronised_after_three_responses(self) -> None:
        newcomer = Listener(1)
        for name in "abcde":
            newcomer.greet(member(name, label=name))
        table = [encode_record(member(number)) for number in range(LARGE)]
        for count, name in enumerate("abc", 1):
            assert not newcomer.node.is_synchronised()
            newcomer.say(name, f.SyncPush(1, True, [], pack_records(table)))
            assert newcomer.node.is_synchronised() is (count >= MIN_SYNCED_PEERS)

    def test_member_of_a_large_cluster_does_not_pull_from_a_newcomer(self) -> None:
        member_of_it = Listener(1)
        for name in "abc":
            member_of_it.greet(member(name, label=name))
            member_of_it.say(name, f.SyncPush(1, True, [], pack_records([])))
        member_of_it.hear(*(member(number) for number in range(LARGE)))
        sent = member_of_it.greet(member("new", label="new"))
        assert [type(frame) for frame in sent] == [f.Welcome]

    def test_member_of_a_large_cluster_does_not_dial_discovered_members(self) -> None:
        listener = Listener(LARGE)
        listener.node.peer_discovered(("data://new",), node_id("new"), listener.now_s)
        listener.node.peer_discovered(("data://3",), node_id(3), listener.now_s)
        listener.pass_time(0.5)
        listener.hear(member("new"))
        assert not any(isinstance(effect, e.OpenPath) for effect in listener.pass_time(60.0))

    def test_member_of_a_large_cluster_dials_discovered_nodes_unknown_to_gossip(self) -> None:
        listener = Listener(LARGE)
        listener.node.peer_discovered(("data://new",), node_id("new"), listener.now_s)
        assert not any(isinstance(effect, e.OpenPath) for effect in listener.pass_time(4.5))
        dials = [effect.endpoint for effect in listener.pass_time(10.0) if isinstance(effect, e.OpenPath)]
        assert dials == ["data://new"]

    def test_newcomer_does_not_dial_all_discovered_nodes_at_once(self) -> None:
        newcomer = Listener(1)
        for number in range(500):
            newcomer.node.peer_discovered((f"data://{number}",), node_id(number), newcomer.now_s)
        dials = [effect for effect in newcomer.pass_time(1.0) if isinstance(effect, e.OpenPath)]
        assert len(dials) == FULL_MESH_MAX

    def test_unknown_discovered_nodes_are_dialled_at_a_bounded_rate(self) -> None:
        node = Listener(1)
        dials = 0
        for number in range(5_000):
            node.node.peer_discovered((f"data://{number}",), node_id(number), node.now_s)
            for effect in node.pass_time(0.02):
                if isinstance(effect, e.OpenPath):
                    dials += 1
                    node.node.path_refused(effect.path, node.now_s)
        assert dials <= FULL_MESH_MAX + 5_000 * 0.02 / UNKNOWN_EVERY_S


class TestListening:
    def test_overlay_is_a_full_mesh_up_to_64_members(self) -> None:
        listener = Listener(1)
        listener.hear(*(member(number) for number in range(FULL_MESH_MAX - 1)))
        assert len(subscribed(listener.pass_time(1.0))) == FULL_MESH_MAX - 1

    def test_cluster_that_hovers_around_64_members_keeps_its_mesh(self) -> None:
        listener = Listener(1)
        listener.hear(*(member(number) for number in range(FULL_MESH_MAX - 1)))
        listener.pass_time(1.0)
        for version in range(1, 9, 2):
            listener.hear(*(member(f"more{number}", version) for number in range(10)))
            effects = listener.pass_time(1.0)
            listener.hear(*(member(f"more{number}", version + 1, Phase.LEFT) for number in range(10)))
            effects += listener.pass_time(1.0)
            touched = {effect.endpoint for effect in effects if isinstance(effect, (e.Subscribe, e.Unsubscribe))}
            assert all(endpoint.startswith("gossip://more") for endpoint in touched)

    def test_mesh_is_given_up_when_the_cluster_grows_well_beyond_64(self) -> None:
        listener = Listener(1)
        listener.hear(*(member(number) for number in range(FULL_MESH_MAX - 1)))
        effects = listener.pass_time(1.0)
        listener.hear(*(member(f"more{number}") for number in range(SHED_ABOVE - FULL_MESH_MAX + 1)))
        effects += listener.pass_time(1.0)
        assert len(subscribed(effects)) <= 20

    def test_mesh_is_complete_again_when_the_cluster_shrinks_to_64(self) -> None:
        listener = Listener(1)
        listener.hear(*(member(number) for number in range(LARGE - 1)))
        effects = listener.pass_time(1.0)
        gone = range(FULL_MESH_MAX - 1, LARGE - 1)
        listener.hear(*(member(number, 2, Phase.LEFT) for number in gone))
        effects += listener.pass_time(1.0)
        assert subscribed(effects) == {f"gossip://{number}" for number in range(FULL_MESH_MAX - 1)}


class TestDeaths:
    def test_death_is_published_by_the_node_that_detects_it(self) -> None:
        judge = Listener(2)
        judge.pass_time(1.0)
        judge.node._declare_dead(node_id(0), judge.now_s)
        assert [delta.dead for delta in deltas(judge.node.take_effects())] == [[(node_id(0), 1)]]

    def test_reported_death_is_not_relayed_in_a_small_cluster(self) -> None:
        listener = Listener(5)
        listener.node.gossip_down("gossip://0", listener.now_s)
        listener.hear(dead=[(node_id(0), 1)])
        assert listener.node.membership.get(node_id(0)) is None
        assert deltas(listener.pass_time(1.0)) == []

    def test_reported_death_of_a_connected_member_is_neither_believed_nor_relayed(self) -> None:
        listener = Listener(LARGE)
        accused: NodeId = next(iter(listener.node._listening._heard))
        listener.hear(dead=[(accused, 1)])
        assert listener.node.membership.get(accused) is not None
        assert deltas(listener.pass_time(1.0)) == []

    def test_only_the_latest_of_a_death_and_its_refutation_is_published(self) -> None:
        listener = Listener(LARGE)
        strangers = [number for number in range(LARGE - 1) if node_id(number) not in listener.node._listening._heard]
        denies, dies = strangers[:2]
        listener.hear(member(dies, 2), dead=[(node_id(denies), 1)])
        listener.hear(member(denies, 2), dead=[(node_id(dies), 2)])
        [delta] = deltas(listener.pass_time(1.0))
        assert (delta.records, delta.dead) == ([encode_record(member(denies, 2))], [(node_id(dies), 2)])


class TestPulling:
    def test_pulls_of_a_large_table_are_rare(self) -> None:
        listener = Listener(1)
        for name in "abc":
            listener.greet(member(name, label=name))
            listener.say(name, f.SyncPush(1, True, [], pack_records([])))
        listener.hear(*(member(number) for number in range(2_000)))
        begun = listener.node.counters.pulls
        size = 0
        for _ in range(60):
            listener.pass_time(1.0)
            for name in "abc":
                listener.beat(name)
            sent = listener.node.transmit(listener.now_s)
            size += sum(len(part) for _, parts in sent for part in parts)
        assert listener.node.counters.pulls - begun >= 10
        assert size <= 60 * 20_000
