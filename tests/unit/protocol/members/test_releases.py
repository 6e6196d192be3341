"""Which of the releases that host a type is the newer one."""

from __future__ import annotations

from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from tests.unit.protocol.builders import node_id
from zmqagents.protocol.members.app_versions import rank_hosts
from zmqagents.protocol.wire.records import AppVersion, HostedType


def ranks(*releases):
    """The ranks of hosts that started in this order. A release is the letters of its classes, and maybe a version."""
    given = [(one, 1) if isinstance(one, str) else one for one in releases]
    hosts = {
        node_id(number): HostedType("by_key", 1, release=AppVersion(frozenset(classes), version))
        for number, (classes, version) in enumerate(given)
    }
    return list(rank_hosts(hosts, {host: number for number, host in enumerate(hosts)}).values())


def test_release_with_more_classes_is_newer_whenever_it_started():
    assert ranks("a", "ab", "a") == [0, 1, 0]
    assert ranks("ab", "a") == [1, 0]
    assert ranks("*", "abc") == [1, 0]


def test_later_deploy_is_newer_when_each_lacks_a_class_of_the_other():
    assert ranks("ab", "ac") == [0, 1]
    assert ranks("ac", "ab") == [0, 1]
    assert ranks("abc", "d") == [0, 1]


def test_restarted_old_worker_does_not_reverse_a_rename():
    assert ranks("ab", "ac", "ab") == [0, 1, 0]


def test_state_version_takes_precedence():
    assert ranks(("a", 2), "abc") == [1, 0]


def test_host_without_a_release_has_no_rank():
    assert rank_hosts({node_id(1): HostedType("by_key", 1)}, {node_id(1): 0}) == {}


@given(st.lists(st.text("abcd"), max_size=6))
def test_order_is_total_and_agrees_with_inclusion(releases):
    for (one, rank), (other, other_rank) in product(zip(releases, ranks(*releases), strict=True), repeat=2):
        assert (rank == other_rank) == (set(one) == set(other))
        assert rank > other_rank or not set(one) > set(other)
