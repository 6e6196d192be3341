"""Where agents live and whom topics reach (SPEC.md sections 8.1 and 8.5)."""

from __future__ import annotations

import hashlib
import math
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.unit.protocol.builders import EXACT, OPAQUE, PREFIX, make_record, node_id
from zmqagents.protocol.members import directory as directory_module
from zmqagents.protocol.members.directory import Directory, HostsChanged, PolicyConflict
from zmqagents.protocol.members.placement import Policy, rendezvous_home, rendezvous_score
from zmqagents.protocol.wire.records import NO_STORE, SHARES_WORK, HostedType, Phase, Record

KEYS = [f"worker/{number}" for number in range(3_000)]


def directory_of(*records: Record) -> Directory:
    directory = Directory()
    for record in records:
        directory.replace(None, record)
    return directory


def host(
    name: int, policy: str = "by_key", weight: int = 1, phase: Phase = Phase.ACTIVE, idempotent: tuple[str, ...] = ()
) -> Record:
    """A record of a host of the type ``worker``."""
    hosted = HostedType(policy, weight, frozenset(idempotent))
    return replace(make_record(name, phase=phase), types={"worker": hosted})


class TestPlacement:
    @pytest.mark.parametrize("policy", ["by_key", "least_loaded"])
    def test_is_home_agrees_with_home_among_many_unequal_hosts(self, policy: str) -> None:
        hosts = [replace(host(name, policy, name % 3), features=frozenset({SHARES_WORK})) for name in range(1, 21)]
        hosts[0] = replace(hosts[0], pinned=frozenset(KEYS[:5]))
        hosts[1] = replace(hosts[1], quiet=True)
        hosts[4] = replace(hosts[4], features=frozenset({SHARES_WORK, NO_STORE}))
        homes = list(map(directory_of(*hosts).home, KEYS[:100]))
        for record in hosts:
            uncached = directory_of(*hosts)
            assert [uncached.is_home(record.node_id, key) for key in KEYS[:100]] == [
                home == record.node_id for home in homes
            ]

    def test_score_is_computed_as_the_specification_says(self) -> None:
        h = int.from_bytes(hashlib.blake2b(node_id(1) + "worker/ä".encode(), digest_size=8).digest(), "big") >> 12
        assert rendezvous_score(node_id(1), "worker/ä", 3) == 3 / -math.log((h + 0.5) / 2**52)

    @pytest.mark.parametrize("digest", [bytes(8), b"\xff" * 8])
    def test_score_is_finite_for_every_hash(self, digest: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
        class Fixed:
            def digest(self) -> bytes:
                return digest

        monkeypatch.setattr(hashlib, "blake2b", lambda *_, **__: Fixed())
        assert 0 < rendezvous_score(node_id(1), "worker/a", 1) < math.inf

    def test_type_that_was_asked_for_outlasts_its_host_in_a_full_table(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(directory_module, "MAX_KNOWN_TYPES", 0)
        directory = directory_of(host(1))
        assert directory.has_had_host("worker")
        directory.replace(host(1), None)
        assert (directory.has_had_host("worker"), directory.has_had_host("other")) == (True, False)

    def test_agent_has_no_home_without_hosts(self) -> None:
        assert rendezvous_home("worker/a", []) is None

    def test_lower_node_id_wins_a_tie(self) -> None:
        hosts = [(node_id(number), 0) for number in (3, 1, 2)]
        assert rendezvous_home("worker/a", hosts) == node_id(1)

    def test_host_of_weight_0_has_agents_only_where_no_other_has_weight(self) -> None:
        assert {rendezvous_home(key, [(node_id(1), 0), (node_id(2), 1)]) for key in KEYS} == {node_id(2)}

    def test_only_the_agents_of_a_lost_host_move(self) -> None:
        hosts = [(node_id(number), 1) for number in range(1, 6)]
        before = {key: rendezvous_home(key, hosts) for key in KEYS}
        after = {key: rendezvous_home(key, hosts[:-1]) for key in KEYS}
        moved = {key for key in KEYS if before[key] != after[key]}
        assert moved == {key for key in KEYS if before[key] == node_id(5)}
        assert len({after[key] for key in moved}) == 4, "all that are left take their part"

    def test_hosts_share_agents_in_proportion_to_their_weights(self) -> None:
        weights = {node_id(1): 1, node_id(2): 2, node_id(3): 3}
        shares = Counter(rendezvous_home(key, weights.items()) for key in KEYS)
        for host, weight in weights.items():
            expected = len(KEYS) * weight / 6
            assert abs(shares[host] - expected) < 4 * math.sqrt(expected), "four standard deviations"


class TestHomes:
    def test_pinned_agent_lives_where_it_is_pinned(self) -> None:
        directory = directory_of(make_record(1, types=["worker"]), make_record(2, pinned=["worker/a"]))
        assert directory.home("worker/a") == node_id(2)
        assert directory.home("worker/b") == node_id(1)

    def test_lowest_node_id_has_an_agent_that_two_pin(self) -> None:
        directory = directory_of(make_record(2, pinned=["worker/a"]), make_record(1, pinned=["worker/a"]))
        assert directory.home("worker/a") == node_id(1)

    @pytest.mark.parametrize("phase", [Phase.JOINING, Phase.LEAVING])
    def test_agents_live_on_active_nodes_only(self, phase: Phase) -> None:
        directory = directory_of(make_record(1, phase=phase, types=["worker"], pinned=["boss/a"]))
        assert (directory.home("worker/a"), directory.home("boss/a")) == (None, None)

    def test_node_that_hosts_and_pins_a_type_counts_once(self) -> None:
        directory = directory_of(
            make_record(1, types=["worker"], pinned=["worker/a"]), make_record(2, pinned=["worker/b", "worker/c"])
        )
        assert directory.process_count("worker") == 2

    def test_cache_of_homes_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(directory_module, "MAX_CACHED_HOMES", 10)
        directory = directory_of(make_record(1, types=["worker"]))
        assert {directory.home(key) for key in KEYS[:25]} == {node_id(1)}
        assert sum(map(len, directory._homes.values())) <= 10

    def test_home_is_computed_once(self, monkeypatch: pytest.MonkeyPatch) -> None:
        directory = directory_of(make_record(1, types=["worker"]))
        home = directory.home("worker/a")
        monkeypatch.setattr(directory_module, "rendezvous_home", None)
        assert directory.home("worker/a") == home

    def test_home_is_computed_again_when_the_hosts_of_the_type_change_and_not_for_others(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        directory = directory_of(make_record(1, types=["worker", "boss"]))
        directory.home("worker/a")
        boss = directory.home("boss/a")
        directory.replace(None, make_record(2, types=["worker"]))
        monkeypatch.setattr(directory_module, "rendezvous_home", lambda *_: b"computed")
        assert directory.home("worker/a") == b"computed"
        assert directory.home("boss/a") == boss


class TestPolicies:
    @pytest.mark.parametrize("policy", Policy)
    def test_policy_is_taken_from_the_hosts(self, policy: Policy) -> None:
        assert directory_of(host(1, policy.value), host(2, policy.value)).policy("worker") is policy

    def test_type_without_hosts_is_by_key(self) -> None:
        assert directory_of(make_record(1, pinned=["worker/a"])).policy("worker") is Policy.BY_KEY

    def test_unknown_policy_that_all_hosts_name_counts_as_by_key(self) -> None:
        assert directory_of(host(1, "by_the_moon"), host(2, "by_the_moon")).policy("worker") is Policy.BY_KEY

    def test_policy_conflict_names_two_hosts_and_their_policies(self) -> None:
        directory = directory_of(host(4, "random"), host(2, "by_key"), host(3, "by_key"), host(5, "rebalance"))
        conflict = PolicyConflict("worker", node_id(2), "by_key", node_id(4), "random")
        assert directory.policy("worker") == conflict
        assert directory.conflicts() == [conflict]

    def test_unknown_policy_and_by_key_conflict(self) -> None:
        directory = directory_of(host(1, "by_the_moon"), host(2, "by_key"))
        assert directory.policy("worker") == PolicyConflict("worker", node_id(1), "by_the_moon", node_id(2), "by_key")

    @pytest.mark.parametrize("end", [None, host(2, "by_key"), host(2, "random", phase=Phase.LEAVING)])
    def test_conflict_ends_when_the_last_differing_host_conforms(self, end: Record | None) -> None:
        directory = directory_of(host(1), host(2, "random"))
        directory.replace(host(2, "random"), end)
        assert directory.policy("worker") is Policy.BY_KEY
        assert directory.conflicts() == []


class TestHosts:
    @pytest.mark.parametrize(
        ("phase", "claims"), [(Phase.JOINING, False), (Phase.ACTIVE, True), (Phase.LEAVING, True), (Phase.LEFT, False)]
    )
    def test_claimants_are_active_or_leaving(self, phase: Phase, claims: bool) -> None:
        assert (node_id(1) in directory_of(host(1, phase=phase)).claimants("worker")) is claims

    def test_view_is_the_xor_of_a_hash_of_each_host_with_its_weight(self) -> None:
        one, two = (
            int.from_bytes(hashlib.blake2b(node_id(n) + w.to_bytes(8, "big"), digest_size=8).digest(), "big")
            for n, w in ((1, 5), (2, 7))
        )
        assert directory_of(host(1, weight=5), host(2, weight=7)).view("worker") == (one ^ two).to_bytes(8, "big")

    def test_view_of_a_type_without_hosts_is_zero(self) -> None:
        assert Directory().view("worker") == bytes(8)

    def test_view_ignores_policies_and_nodes_that_are_no_hosts(self) -> None:
        plain = directory_of(host(1))
        directory = directory_of(host(1, "random", idempotent=("Ask",)), host(2, phase=Phase.LEAVING), make_record(3))
        assert directory.view("worker") == plain.view("worker")

    @pytest.mark.parametrize(
        ("old", "new", "gained", "lost", "claimants"),
        [
            (None, host(1), True, False, True),
            (host(1), None, False, True, True),
            (host(1), host(1, weight=2), True, True, False),
            (host(1), host(1, phase=Phase.LEAVING), False, True, False),
            (host(1, phase=Phase.LEAVING), None, False, False, True),
            (host(1, phase=Phase.JOINING), host(1), True, False, True),
            (host(1, phase=Phase.JOINING), host(1, phase=Phase.LEAVING), False, False, True),
        ],
    )
    def test_changed_record_returns_how_the_hosts_changed(
        self,
        old: Record | None,
        new: Record | None,
        gained: bool,
        lost: bool,
        claimants: bool,
    ) -> None:
        directory = directory_of(*([old] if old is not None else []))
        node = (node_id(1),)
        expected = HostsChanged("worker", node if gained else (), node if lost else (), claimants)
        assert directory.replace(old, new) == [expected]

    @pytest.mark.parametrize(
        ("old", "new"),
        [
            (host(1), host(1)),
            (host(1), host(1, "random")),
            (host(1), host(1, idempotent=("Ask",))),
            (None, host(1, phase=Phase.JOINING)),
            (None, make_record(1, pinned=["worker/a"])),
        ],
    )
    def test_change_of_other_fields_is_not_reported_as_a_change_of_hosts(self, old: Record | None, new: Record) -> None:
        directory = directory_of(*([old] if old is not None else []))
        assert directory.replace(old, new) == []

    @pytest.mark.parametrize(
        "new", [host(1, phase=Phase.LEAVING), replace(host(1), pinned=frozenset(["worker/a"])), host(1, weight=2), None]
    )
    def test_version_grows_when_a_home_may_have_changed(self, new: Record | None) -> None:
        directory = directory_of(host(1))
        version = directory.version
        directory.replace(host(1), new)
        assert directory.version > version

    def test_node_that_was_no_member_and_is_none_changes_nothing(self) -> None:
        directory = directory_of(host(1))
        version = directory.version
        assert directory.replace(None, None) == []
        assert directory.version == version

    def test_changed_record_returns_one_change_for_each_type(self) -> None:
        old = make_record(1, types={"a": 1, "b": 1, "c": 1})
        directory = directory_of(old)
        changes = directory.replace(old, make_record(1, types={"b": 1, "c": 2, "d": 1}))
        assert [(change.agent_type, bool(change.gained), bool(change.lost)) for change in changes] == [
            ("a", False, True),
            ("c", True, True),
            ("d", True, False),
        ]


class CountingText(str):
    """A topic type that counts how often it is looked at."""

    __slots__ = ("looks",)
    looks: int

    def __getitem__(self, key: object) -> str:
        self.looks += 1
        return super().__getitem__(key)  # type: ignore[index]  # whatever str takes

    def __eq__(self, other: object) -> bool:
        self.looks += 1
        return super().__eq__(other)

    def startswith(self, *args: object) -> bool:
        self.looks += 1
        return super().startswith(*args)  # type: ignore[arg-type]

    def __hash__(self) -> int:
        return super().__hash__()


class TestTopics:
    def test_topic_reaches_exact_and_prefix_subscriptions_of_all_nodes_each_type_once(self) -> None:
        directory = directory_of(
            make_record(1, subscriptions=[(EXACT, "news", "reader"), (PREFIX, "ne", "logger"), (EXACT, "other", "x")]),
            make_record(2, subscriptions=[(EXACT, "news", "reader"), (PREFIX, "", "archive"), (PREFIX, "newss", "y")]),
        )
        assert sorted(directory.agent_types("news")) == ["archive", "logger", "reader"]

    def test_type_stays_until_its_last_subscription_goes(self) -> None:
        one, two = (make_record(number, subscriptions=[(EXACT, "news", "reader")]) for number in (1, 2))
        directory = directory_of(one, two)
        directory.replace(one, None)
        assert directory.agent_types("news") == ("reader",)
        directory.replace(two, None)
        assert directory.agent_types("news") == ()

    def test_subscriptions_outlive_their_node_for_a_while_if_it_has_gone_and_not_if_it_unsubscribes(self) -> None:
        first = make_record(1, subscriptions=[(EXACT, "news", "reader"), (PREFIX, "ne", "logger"), (OPAQUE, "", "a")])
        directory = Directory(outliving_s=5.0)
        directory.replace(None, first)
        directory.replace(first, replace(first, phase=Phase.LEAVING))
        directory.replace(replace(first, phase=Phase.LEAVING), None)
        directory.tick(4.9)
        assert sorted(directory.agent_types("news")) == ["logger", "reader"]
        assert not directory.opaque_owners
        second = make_record(2, subscriptions=[(EXACT, "news", "reader")])
        directory.replace(None, second)
        directory.tick(5.0)
        assert directory.agent_types("news") == ("reader",)
        directory.replace(second, replace(second, subscriptions={}))
        assert directory.agent_types("news") == ()

    def test_oldest_subscriptions_of_departed_nodes_expire_early_when_there_are_too_many(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(directory_module, "MAX_OUTLIVING", 1)
        directory = Directory(outliving_s=5.0)
        for number in (1, 2):
            record = make_record(number, subscriptions=[(EXACT, "news", f"reader{number}")])
            directory.replace(None, record)
            directory.replace(record, None)
        directory.tick(0.1)
        assert directory.agent_types("news") == ("reader2",)

    def test_owners_of_opaque_subscriptions_are_known(self) -> None:
        directory = directory_of(make_record(1, subscriptions=[(OPAQUE, "", "a"), (OPAQUE, "", "b")]), make_record(2))
        assert directory.opaque_owners == {node_id(1): 2}

    def test_topic_is_not_compared_with_10_000_subscriptions(self) -> None:
        subscriptions = [(EXACT, f"exact-{number}", "reader") for number in range(5_000)]
        subscriptions += [(PREFIX, f"prefix-{number}", "reader") for number in range(5_000)]
        directory = directory_of(make_record(1, subscriptions=subscriptions))
        lengths = len({len(match) for kind, match, _ in subscriptions if kind is PREFIX})
        topic = CountingText("prefix-4242-and-more")
        topic.looks = 0
        assert directory.agent_types(topic) == ("reader",)
        assert topic.looks <= lengths, "one look for each length of prefix"
        topic.looks = 0
        assert directory.agent_types(topic) == ("reader",)
        assert topic.looks == 0, "the answer was kept"

    def test_unaffected_cache_entries_survive_a_change(self) -> None:
        directory = directory_of(make_record(1, subscriptions=[(PREFIX, "a", "reader"), (PREFIX, "b", "reader")]))
        kept, changed = directory.agent_types("b1"), directory.agent_types("a1")
        directory.replace(None, make_record(2, subscriptions=[(PREFIX, "a", "logger")]))
        assert directory.agent_types("b1") is kept
        assert directory.agent_types("a1") != changed

    def test_cache_of_topics_is_bounded(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(directory_module, "MAX_CACHED_TOPICS", 10)
        directory = directory_of(make_record(1, subscriptions=[(PREFIX, "", "reader")]))
        assert {directory.agent_types(f"t{number}") for number in range(25)} == {("reader",)}
        assert len(directory._topics) <= 10


def test_only_the_latest_former_pins_are_remembered(monkeypatch):
    monkeypatch.setattr(directory_module, "MAX_FORMER_INSTANCES", 2)
    directory = Directory()
    for key in "abc":
        record = make_record(1, pinned=[f"camera/{key}"])
        directory.replace(None, record)
        directory.replace(record, None)
    directory.replace(None, make_record(2, pinned=["camera/door"]))
    assert [directory.home(f"camera/{key}") for key in "abc"] == [node_id(2), None, None]


def test_subscription_outlives_its_node_from_the_time_of_its_departure() -> None:
    directory, record = Directory(outliving_s=5.0), make_record(1, subscriptions=[(EXACT, "news", "reader")])
    directory.replace(None, record)
    directory.tick(100.0)
    directory.replace(record, None)
    directory.tick(104.9)
    assert directory.agent_types("news") == ("reader",)
