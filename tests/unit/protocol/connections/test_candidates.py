"""Which candidates a node dials, where, when, and for how long."""

from __future__ import annotations

import pytest

from tests.unit.protocol.builders import make_record, node_id
from zmqagents.protocol.connections.candidates import RULES, SOON_S, Reason
from zmqagents.protocol.connections.dialling import ConnectionManager
from zmqagents.protocol.connections.handshake import Handshaker
from zmqagents.protocol.connections.seeds import MAX_SEEDS
from zmqagents.protocol.effects import ClosePath, OpenPath
from zmqagents.protocol.members.membership import TOMBSTONE_LIFE_S
from zmqagents.protocol.members.overlay import CLIQUE_MAX
from zmqagents.protocol.state import NodeLimits, NodeState
from zmqagents.protocol.wire.records import encode_record

FORWARDER = 1_000
DEAD, FORWARDED = RULES[Reason.DEAD], RULES[Reason.FORWARDED]


class Bench:
    """A node whose dials all end as the test says."""

    def __init__(self) -> None:
        self.now_s = 100.0
        self.state = NodeState(make_record("own", endpoints=("own",)), NodeLimits(), self.now_s)
        self.dialling = ConnectionManager(self.state, Handshaker(self.state))
        self.candidates = self.dialling.candidates
        self.open: dict[int, str] = {}

    def member(self, name: int | str, *endpoints: str) -> None:
        record = make_record(name, endpoints=endpoints)
        self.state.membership.merge(encode_record(record), self.now_s)

    def die(self, name: int | str, *endpoints: str) -> None:
        self.member(name, *endpoints)
        change = self.state.membership.mark_dead(node_id(name), 1, self.now_s)
        assert change is not None
        self.dialling.changed(change, self.now_s)

    def forward(self, name: int | str, *endpoints: str) -> None:
        """The member is reached by a forwarder."""
        self.member(name, *endpoints)
        self.state.peer(node_id(name)).forwarded = FORWARDER

    def dialled(self) -> list[str]:
        """The endpoints that are being dialled."""
        for effect in self.state.effects:
            if isinstance(effect, OpenPath):
                self.open[effect.path] = effect.endpoint
            elif isinstance(effect, ClosePath):
                del self.open[effect.path]
        self.state.effects.clear()
        return list(self.open.values())

    def path(self) -> int:
        """The path that was opened last."""
        self.dialled()
        return max(self.open)

    def refuse(self) -> None:
        """Nobody listens where somebody was looked for last."""
        connection = self.dialling.data.get(self.path())
        assert connection is not None
        self.candidates.failed(connection, self.now_s)

    def wait(self, seconds: float) -> list[str]:
        """Returns what is being dialled then."""
        for _ in range(round(seconds / 0.25)):
            self.now_s += 0.25
            self.candidates.tick(self.now_s)
        return self.dialled()

    def waits(self, count: int) -> list[float]:
        """How long the node waits after each dial that is refused."""
        waits = []
        for _ in range(count):
            self.refuse()
            since_s = self.now_s
            while not self.dialled():
                self.wait(0.25)
            waits.append(self.now_s - since_s)
        return waits


@pytest.fixture
def bench() -> Bench:
    return Bench()


class TestSeeds:
    def test_seed_is_dialled_at_once_and_only_once(self, bench: Bench) -> None:
        for _ in range(2):
            bench.dialling.peer_discovered(("x", "own"), None, bench.now_s)
        assert bench.dialled() == ["x"]
        assert bench.dialling.seeds.unanswered() == ["x"]

    def test_seed_is_dialled_again_when_its_node_is_gone(self, bench: Bench) -> None:
        bench.member("a", "x")
        bench.dialling.peer_discovered(("x",), None, bench.now_s)
        bench.candidates.answered(bench.path(), node_id("a"), bench.now_s)
        bench.dialling.data.close(bench.path())
        assert bench.wait(10) == [], "the member is reached otherwise"
        bench.state.membership.mark_dead(node_id("a"), 1, bench.now_s)
        assert bench.wait(2.25) == ["x"]

    def test_withdrawn_seed_is_not_dialled_even_for_the_member_that_died_there(self, bench: Bench) -> None:
        bench.dialling.peer_discovered(("x", "y"), None, bench.now_s)
        bench.die("a", "x")
        bench.dialling.remove_seed("x")
        assert bench.wait(60) == ["y"]

    def test_withdrawn_forwarder_is_not_dialled(self, bench: Bench) -> None:
        bench.dialling.attachments.add("x", bench.now_s)
        assert bench.dialled() == ["x"]
        bench.dialling.attachments.withdraw("x")
        bench.dialling.attachments.tick(bench.now_s)
        assert bench.dialled() == []

    def test_number_of_seeds_is_bounded(self, bench: Bench) -> None:
        bench.dialling.peer_discovered(tuple(map(str, range(2_000))), None, bench.now_s)
        assert len(bench.dialled()) == CLIQUE_MAX
        assert len(bench.wait(3)) == MAX_SEEDS


class TestTheDead:
    def test_member_that_died_is_dialled_after_a_while(self, bench: Bench) -> None:
        bench.die("a", "x")
        assert bench.wait(DEAD.first_wait_s - 0.25) == []
        assert bench.wait(0.25) == ["x"]

    def test_dead_members_that_refuse_are_dialled_with_backoff(self, bench: Bench) -> None:
        bench.die("a", "x")
        bench.wait(DEAD.first_wait_s)
        assert bench.waits(6) == [2.0, 4.0, 8.0, 16.0, 16.0, 16.0]

    def test_dial_continues_unless_refused(self, bench: Bench) -> None:
        bench.die("a", "x")
        bench.wait(DEAD.first_wait_s)
        path = bench.path()
        bench.wait(60)
        assert bench.path() == path

    def test_returned_member_is_no_longer_redialled(self, bench: Bench) -> None:
        bench.die("a", "x")
        assert bench.wait(DEAD.first_wait_s) == ["x"]
        change = bench.state.membership.merge(encode_record(make_record("a", 2, endpoints=("x",))), bench.now_s)
        assert change is not None
        bench.dialling.changed(change, bench.now_s)
        assert bench.wait(60) == []

    def test_rediscovered_dead_members_are_dialled_at_once_at_the_new_address(self, bench: Bench) -> None:
        bench.die("a", "x")
        bench.die("b", "y")
        bench.dialling.peer_discovered(("x",), node_id("a"), bench.now_s)
        bench.dialling.peer_discovered(("new",), node_id("b"), bench.now_s)
        assert bench.dialled() == ["x", "new"]

    def test_silent_dead_members_are_dialled_periodically_after_their_tombstone_until_refused(
        self, bench: Bench
    ) -> None:
        bench.die("a", "x")
        assert bench.wait(TOMBSTONE_LIFE_S - 1) == ["x"]
        bench.state.membership.expire(bench.now_s + 1)
        assert [bench.wait(seconds) for seconds in (1, 16, 5, 16)] == [[], ["x"], [], ["x"]]
        bench.dialling.data.get(bench.path()).dial.record_refusal()
        bench.refuse()
        assert not any(bench.wait(1) for _ in range(60))

    def test_newest_dead_members_are_redialled_when_there_are_too_many(self, bench: Bench) -> None:
        for number in range(DEAD.max_count + 1):
            bench.die(number, f"x{number}")
        assert bench.wait(60) == [f"x{number}" for number in range(1, DEAD.max_count + 1)]

    def test_port_that_another_process_has_taken_is_not_dialled_again(self, bench: Bench) -> None:
        bench.die("a", "x")
        bench.wait(DEAD.first_wait_s)
        bench.candidates.answered(bench.path(), node_id("b"), bench.now_s)
        assert bench.wait(60) == []


class TestMembersAtForwarders:
    def test_member_at_a_forwarder_is_dialled_at_once_and_then_with_backoff(self, bench: Bench) -> None:
        bench.forward("a", "x")
        assert bench.wait(0.25) == ["x"]
        assert bench.waits(6) == [5.0, 10.0, 20.0, 40.0, 60.0, 60.0]

    def test_member_without_any_path_is_dialled_soon(self, bench: Bench) -> None:
        bench.forward("a", "x")
        bench.wait(0.25)
        peer = bench.state.peer(node_id("a"))
        peer.forwarded, peer.unforwarded_s = None, bench.now_s
        assert bench.waits(3) == [SOON_S] * 3

    def test_dial_that_nobody_answers_ends(self, bench: Bench) -> None:
        bench.forward("a", "x")
        bench.wait(0.25)
        assert bench.wait(FORWARDED.try_s - 0.25) == ["x"]
        assert bench.wait(0.25) == []

    def test_concurrent_dials_are_bounded(self, bench: Bench) -> None:
        for number in range(2 * FORWARDED.max_count):
            bench.forward(number, f"x{number}")
        assert bench.wait(0.25) == [f"x{number}" for number in range(FORWARDED.max_count)]
        assert bench.wait(FORWARDED.try_s) == [
            f"x{number}" for number in range(FORWARDED.max_count, 2 * FORWARDED.max_count)
        ]

    def test_member_whose_pub_is_reached_is_dialled_at_once(self, bench: Bench) -> None:
        bench.forward("a", "x")
        bench.wait(0.25)
        bench.refuse()
        bench.candidates.hurry(node_id("a"), bench.now_s)
        assert bench.wait(0.25) == ["x"]

    def test_another_process_at_the_members_address_is_not_taken_for_the_member(self, bench: Bench) -> None:
        bench.forward("a", "x")
        bench.wait(0.25)
        bench.candidates.answered(bench.path(), node_id("b"), bench.now_s)
        assert bench.dialled() == []
        assert bench.wait(FORWARDED.first_wait_s) == ["x"]
