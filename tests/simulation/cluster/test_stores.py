"""A cluster keeps to one store, and its durable events wait for a subscriber that has none."""

import pytest

from tests.simulation.cluster.scenarios.stores import AbsentSubscriber, TwoStores
from tests.support.accounts import ACCOUNTS
from tests.support.effort import soak

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("seed", [0, *soak(*range(1, 6))])]


@pytest.mark.parametrize("is_copy", [False, True], ids=["another", "copy"])
def test_laptop_with_its_own_store_is_refused(simulator, seed, is_copy):
    outcome = simulator.run_scenario(TwoStores, seed=seed, is_copy=is_copy, is_apart=False)
    assert outcome.violations == {}
    assert "a cluster has one store" in outcome.seen["refusal"]
    assert (outcome.seen["balances"], outcome.seen["laptop_states"]) == ([[101], [102]], 0)


@pytest.mark.parametrize("fault", ["deploy", "kill"])
@pytest.mark.parametrize("is_copy", [False, True], ids=["another", "copy"])
def test_laptop_that_comes_back_keeps_its_data_and_takes_no_work(simulator, seed, is_copy, fault):
    outcome = simulator.run_scenario(TwoStores, seed=seed, is_copy=is_copy, is_apart=True, fault=fault)
    assert outcome.violations == {}
    assert outcome.seen == {
        "refusal": "",
        "balances": [[101], [102]],
        "has_met": True,
        "laptop_states": len(ACCOUNTS),
        "has_kept_them": True,
    }


@pytest.mark.parametrize("fault", ["deploy", "kill_all"])
def test_durable_events_wait_in_order_for_a_subscriber_without_a_store(simulator, seed, fault):
    outcome = simulator.run_scenario(AbsentSubscriber, seed=seed, fault=fault)
    assert (outcome.violations, outcome.seen) == ({}, list(range(10)))
