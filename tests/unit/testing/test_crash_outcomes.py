"""A crash test compares a value exactly, until undisturbed runs disagree on it."""

from uuid import uuid4

import pytest

from tests.unit.test_package import modules_loaded_by
from zmqagents.testing.outcomes import Comparison, CrashOutcome, snapshot


class Receipt:
    def __init__(self, euros):
        self.euros = euros


def differing_paths(first, second, crashed, ignore=()):
    expected, control, actual = (snapshot(CrashOutcome(result, {}, {}, [])) for result in (first, second, crashed))
    comparison = Comparison(expected, ignore)
    comparison.learn(control)
    return [one.path for one in comparison.differences(actual)]


def test_hash_that_does_not_vary_is_compared_exactly():
    assert differing_paths("a" * 32, "a" * 32, "b" * 32) == ["result"]


def test_text_around_a_random_id_is_still_compared():
    assert differing_paths(*(f"paid {uuid4()}" for _ in range(3))) == []
    assert differing_paths(f"paid {uuid4()}", f"paid {uuid4()}", f"lost {uuid4()}") == ["result"]


def test_varying_number_must_stay_a_number():
    assert differing_paths(1.5, 2.5, 3.5) == []
    assert differing_paths(1.5, 2.5, None) == ["result"]


def test_id_that_is_drawn_again_is_noticed():
    assert differing_paths([uuid4()] * 2, [uuid4()] * 2, [uuid4(), uuid4()]) == ["the number of distinct random ids"]


def test_values_under_random_keys_are_compared():
    assert differing_paths({uuid4(): 1}, {uuid4(): 1}, {uuid4(): 2}) == ["result['<id>']"]


def test_varying_length_is_not_tolerated():
    assert differing_paths([1], [1, 1], [1, 1]) == ["result"]


def test_plain_object_is_compared_by_its_attributes():
    assert differing_paths(Receipt(1), Receipt(1), Receipt(2)) == ["result['euros']"]


def test_ignored_path_leaves_its_siblings_compared():
    rows = [[{"at": n, "sum": n}] for n in (1, 1, 2)]
    assert differing_paths(*rows, ignore=["result[*]['at']"]) == ["result[0]['sum']"]


@pytest.mark.slow
def test_plugin_loads_no_runtime():
    assert modules_loaded_by("from zmqagents.testing import crash_test, effect").isdisjoint({"autogen_core", "zmq"})
