"""The soak's verdict tells a leak from a steady state."""

import pytest

from tools.chaos_program.soak.growth import Sample, growths


def excessive(rows, memory=lambda _: 100, users=lambda second: 6 * second):
    """The measures that have grown in a run of 60 s. The arguments are functions of the second."""
    samples = [Sample(at / 60, users(at), {"memory": memory(at)}, {"rows": rows(at)}) for at in range(-12, 61)]
    return [one.name for one in growths(samples) if one.is_excessive]


def test_warm_up_and_periodic_purges_are_no_growth():
    assert excessive(lambda at: min(at + 12, 20) * 10 + at % 5 * 20) == []


def test_leaks_are_noticed():
    assert excessive(lambda at: 400 + 6 * (at + 12), memory=lambda at: 100 + at) == ["rows", "memory"]


def test_store_may_grow_with_the_load_when_a_busy_machine_recovers():
    assert excessive(lambda at: 200 if at < 40 else 400, users=lambda at: 3 * at + 3 * max(at - 40, 0)) == []


def slowing(second):
    return 6 * second - 3 * max(second - 40, 0)


def test_store_that_shrinks_more_slowly_than_the_load_has_not_grown():
    assert excessive(lambda at: 400 - 10 * max(at - 40, 0), users=slowing) == []


def test_leak_is_noticed_although_the_load_falls():
    assert excessive(lambda at: 400 + 4 * (slowing(at) + 72), users=slowing) == ["rows"]


def test_run_without_load_has_no_verdict():
    with pytest.raises(ValueError, match="no users"):
        excessive(lambda _: 0, users=lambda _: 0)
