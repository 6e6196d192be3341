"""``state="cluster"``, with the product's borrowers, lenders, store nodes and sessions."""

import os

import pytest

from tests.simulation.cluster.plan import LENDER_FAULTS, plan_of, with_lenders
from tests.simulation.cluster.scenarios.lending import (
    IdleBorrower,
    LateLender,
    RebootedLender,
    TroubledLender,
    WokenBorrower,
)
from tests.support.effort import soak

pytestmark = pytest.mark.slow

FIXED_SEEDS = (10, 18, 43, 45)
"""Together they have every fault and setting of lenders."""
FRESH_SEEDS = 20
PROMPT_S = 0.1


def first_seeds(count, default=0):
    return pytest.mark.parametrize("seed", [default, *soak(*(seed for seed in range(count) if seed != default))])


def calls_during(simulator, *faults, **options):
    outcome = simulator.run_scenario(TroubledLender, faults=faults, **options)
    assert outcome.violations == {}
    return outcome.seen


@first_seeds(10)
@pytest.mark.parametrize("faults", [["lender_blocked"], ["lender_blocked", "lender_reset"]], ids="+".join)
def test_blocked_lender_delays_no_commit(simulator, seed, faults):
    seen = calls_during(simulator, *faults, seed=seed, for_s=15, calls_s=14)
    assert set(seen["errors"]) == {""}
    assert max(seen["durations_s"]) < PROMPT_S * len(faults)


@first_seeds(10, default=1)
def test_borrower_that_has_slept_does_not_wait_for_a_blocked_lender(simulator, seed):
    outcome = simulator.run_scenario(WokenBorrower, seed=seed, network_ms=10, client_store=True)
    error, duration_s = outcome.seen
    assert (outcome.violations, error) == ({}, "")
    assert duration_s < 2


@first_seeds(10)
@pytest.mark.parametrize("firewall", ["", "all"], ids=["store node", "firewall"])
def test_reload_of_the_lender_fails_no_call(simulator, seed, firewall):
    seen = calls_during(simulator, "lender_reloaded", seed=seed, for_s=0, calls_s=4, firewall=firewall)
    assert seen["lenders"] == ["lender.3"]
    assert set(seen["errors"]) == {""}
    assert max(seen["durations_s"]) < (1.5 if firewall else PROMPT_S)


@first_seeds(10)
@pytest.mark.parametrize("fault", ["lender_killed", "lender_frozen"])
def test_second_lender_takes_over_a_commit_whose_response_was_lost(simulator, seed, fault):
    seen = calls_during(simulator, fault, seed=seed, lenders=2, for_s=8, calls_s=10)
    assert set(seen["errors"]) == {""}


@first_seeds(10)
@pytest.mark.parametrize("fault", ["lender_killed", "lender_frozen", "lender_powered_off"])
def test_calls_raise_after_five_seconds_of_an_outage_and_work_after_it(simulator, seed, fault):
    seen = calls_during(simulator, fault, seed=seed, for_s=8, calls_s=12)
    assert set(seen["errors"]) == {"StateError", ""}
    assert (seen["errors"][0], seen["errors"][-1]) == ("StateError", "")
    assert 5 <= seen["durations_s"][0] < 5.5


@first_seeds(10, default=1)
def test_rebooted_lender_leaves_running_jobs_to_their_borrower(simulator, seed):
    outcome = simulator.run_scenario(RebootedLender, seed=seed, off_s=15)
    assert (outcome.violations, set(outcome.seen)) == ({}, {1})


@first_seeds(10)
def test_short_outage_fails_no_call(simulator, seed):
    seen = calls_during(simulator, "lender_killed", seed=seed, for_s=3, calls_s=5)
    assert set(seen["errors"]) == {""}


@first_seeds(10)
@pytest.mark.parametrize(("seeds", "firewall"), [("all", ""), ("lenders", "box"), ("others", ""), ("others", "box")])
def test_borrower_that_starts_first_waits_for_the_lender(simulator, seed, seeds, firewall):
    outcome = simulator.run_scenario(
        LateLender, seed=seed, late_s=20, seeds=seeds, firewall=firewall, client_store=True
    )
    assert outcome.violations == {}
    assert (outcome.seen["worker"], outcome.seen["error"]) == ("w0.0", "")
    assert 20 < outcome.seen["started_s"] < 23


@first_seeds(10)
def test_first_request_of_an_idle_borrower_after_an_outage_works(simulator, seed):
    outcome = simulator.run_scenario(IdleBorrower, seed=seed, pause_s=2)
    during, after = outcome.seen
    assert (outcome.violations, after) == ({}, "")
    assert "lender.2 has lent it, and is gone" in during


@pytest.mark.parametrize("seed", FIXED_SEEDS)
def test_seed(simulator, seed):
    violations = simulator.run(with_lenders(plan_of(seed))).violations
    assert violations == {}, f"see tools/simulate --seed {seed} --lenders --trace"


def test_fixed_seeds_have_every_fault_and_setting_of_lenders():
    plans = [with_lenders(plan_of(seed)) for seed in FIXED_SEEDS]
    assert {fault.kind for plan in plans for fault in plan.faults} >= set(LENDER_FAULTS)
    for name, count in (("lenders", 2), ("lender_works", 2), ("seeds", 3)):
        assert len({getattr(plan.settings, name) for plan in plans}) == count


@pytest.mark.parametrize("_batch", soak(*range(10)))
def test_fresh_seeds(simulator, _batch):
    first = int.from_bytes(os.urandom(4), "big")
    reports = {seed: simulator.run(with_lenders(plan_of(seed))) for seed in range(first, first + FRESH_SEEDS)}
    assert {seed: report.violations for seed, report in reports.items() if report.violations} == {}
