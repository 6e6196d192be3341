"""Like test_soak.py, with subsets of the faults or other networks; a separate file, so that the two run in parallel."""

from __future__ import annotations

import pytest

from tests.simulation.test_soak import CHUNK, check_hash_seed, check_runs
from tests.support.sampling import reduced

RUNS = {
    "gentle": 25,
    "moves": 25,
    "lives": 25,
    "relayed": 25,
    "relayed-lives": 25,
    "relayed-all": 50,
    "sealed": 25,
    "sealed-lives": 25,
    "sealed-all": 50,
    "quiet-all": 50,
    "nat-all": 50,
    "apart-all": 25,
    "slow": 25,
    "slow-all": 25,
    "poor": 25,
    "poor-nat": 25,
    "poor-relayed": 25,
    "poor-all": 25,
    "clocks": 25,
    "clocks-all": 25,
}


@pytest.mark.slow
@pytest.mark.parametrize("profile", RUNS)
def test_invariants_hold_in_the_first_runs_of_each_profile(profile):
    check_runs(profile, 0, count=reduced(3, to=1))


@pytest.mark.parametrize(
    ("profile", "first"), [(profile, first) for profile, runs in RUNS.items() for first in range(0, runs, CHUNK)]
)
@pytest.mark.soak
def test_invariants_hold_under_random_faults(profile: str, first: int) -> None:
    check_runs(profile, first)


@pytest.mark.soak
def test_same_seed_gives_the_same_run_behind_forwarders_whatever_the_hash_seed() -> None:
    check_hash_seed("relayed-all")
