"""What ``scenarios/`` must show, besides satisfying the oracle."""

import pytest
from msgspec.structs import replace

from tests.simulation.cluster.faults import AIM_S
from tests.simulation.cluster.plan import PERMANENT, plan_of
from tests.simulation.cluster.scenarios.backlog import Backlog
from tests.simulation.cluster.scenarios.deploys import Deploys, DeploysWithoutRouting
from tests.simulation.cluster.scenarios.poison import BYSTANDERS, POISON, PoisonEvent, PoisonJob
from tests.simulation.cluster.scenarios.rate_limit import DURATION_S, PER_MINUTE, Saturation
from tests.simulation.cluster.world import WARM_S
from tests.support.effort import soak

pytestmark = pytest.mark.slow

PARTIAL_FAILURES = ("kill", "stop", "isolate", "store_down", "store_full", "store_lost", "store_hangs", *PERMANENT)
RECOVERY_S = 45


def seeds(count, default=0):
    return pytest.mark.parametrize("seed", [default, *soak(*(seed for seed in range(count) if seed != default))])


# -- poison --------------------------------------------------------------------------------------------------------


@seeds(10)
def test_poison_job_is_the_only_dead_letter_after_three_crashes(simulator, seed):
    outcome = simulator.run_scenario(PoisonJob, seed=seed)
    assert list(outcome.violations) == ["dead letter: job"]
    assert outcome.seen == {
        "crashes": 3,
        "stored_letters": [["ledger/poison", 3]],
        "failed": [POISON],
        "handled": list(BYSTANDERS),
    }


@seeds(4)
@pytest.mark.parametrize("route", ["plain", "durable", "outbox"])
def test_poison_event_is_the_only_dead_letter_after_three_crashes(simulator, route, seed):
    outcome = simulator.run_scenario(PoisonEvent, seed=seed, route=route)
    assert list(outcome.violations) == ["dead letter: event"]
    assert (outcome.seen["crashes"], outcome.seen["stored_letters"]) == (3, [["subscriber/poison", 3]])


@seeds(4)
def test_poison_event_is_isolated_without_a_store(simulator, seed):
    outcome = simulator.run_scenario(PoisonEvent, seed=seed, route="plain", has_store=False)
    assert outcome.violations == {}
    assert (outcome.seen["crashes"], outcome.seen["reported_letters"]) == (3, 1)


# -- jobs ----------------------------------------------------------------------------------------------------------


def assert_backlog_ran_in_order(outcome):
    assert outcome.violations == {}
    assert outcome.seen["handled"] == outcome.seen["submitted"]
    assert outcome.seen["most_per_ms"] > 16, "the bursts are too slow to fill a page with one millisecond"


@seeds(40, default=1)
def test_backlog_runs_in_order_through_kills_and_restarts(simulator, seed):
    assert_backlog_ran_in_order(simulator.run_scenario(Backlog, seed=seed, faults=["kill", "stop", "stop"]))


@seeds(40)
def test_backlog_runs_in_order_although_the_store_loses_responses(simulator, seed):
    assert_backlog_ran_in_order(simulator.run_scenario(Backlog, seed=seed, faults=["kill", "stop", "store_lost"]))


@seeds(30, default=5)  # in which a worker loses the store for good
def test_slow_handlers_finish_soon_after_partial_failures(simulator, seed):
    """Those of drawn plans are too short to outlast a withdrawal or a heartbeat."""
    plan = plan_of(seed, ("calls", "jobs", "events", "reminders", "saga"), PARTIAL_FAILURES)
    stories = tuple(replace(one, key=one.id, count=1, work_s=10, flaky=False, moves=("await",)) for one in plan.stories)
    report = simulator.run(replace(plan, stories=stories, settings=replace(plan.settings, workers=3, limit=None)))
    calm_s = WARM_S + AIM_S + max(fault.at_s + fault.for_s for fault in plan.faults)
    assert report.violations == {}
    assert report.simulated_s <= calm_s + RECOVERY_S


# -- per_minute ----------------------------------------------------------------------------------------------------


@seeds(10)
@pytest.mark.parametrize(
    ("has_store", "faults"),
    [(True, ["kill", "stop", "isolate", "store_down", "kill_all"]), (False, ["kill", "stop"])],
    ids=["with a store", "without a store"],
)
def test_rate_limit_holds_while_hosts_come_and_go(simulator, has_store, faults, seed):
    outcome = simulator.run_scenario(Saturation, seed=seed, has_store=has_store, faults=faults)
    assert outcome.violations == {}
    assert PER_MINUTE / 2 < outcome.seen["busiest_minute"] <= PER_MINUTE


@pytest.mark.parametrize("has_store", [True, False])
def test_one_host_gets_the_whole_budget_when_it_has_all_the_load(simulator, has_store):
    outcome = simulator.run_scenario(Saturation, seed=0, has_store=has_store, agents=1)
    assert outcome.violations == {}
    assert outcome.seen["busiest_minute"] <= PER_MINUTE
    assert outcome.seen["starts"] >= 0.9 * PER_MINUTE * DURATION_S / 60


# -- deploys -------------------------------------------------------------------------------------------------------


@seeds(25)
@pytest.mark.parametrize("has_store", [True, False])
def test_deploy_and_rollback_lose_nothing(simulator, has_store, seed):
    outcome = simulator.run_scenario(Deploys, seed=seed, has_store=has_store)
    assert outcome.violations == {}
    assert outcome.seen["refunds"] > 0


def test_missing_routing_is_noticed(simulator):
    outcome = simulator.run_scenario(DeploysWithoutRouting, seed=0, has_store=False)
    assert any("has no handler for 'Refund'" in detail for detail in outcome.violations.values())
