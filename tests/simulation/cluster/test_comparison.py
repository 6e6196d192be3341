"""``--compare`` reports a changed behaviour, but not a changed timing."""

import pytest

from tests.simulation.cluster import internals
from tests.simulation.cluster.comparison import compare
from tests.simulation.cluster.plan import Plan, Report, Story, plan_of

PLAN = Plan(0, (Story("saga", "saga0", moves=("step",)),))


class Racing:
    """A simulator with one fact: whether the store responds within a limit."""

    def __init__(self, limit_ms):
        self._limit_ms = limit_ms

    def run(self, plan, _mutant=None):
        return Report({}, facts={"winner": "store" if plan.settings.store_ms < self._limit_ms else "timer"})


def test_race_that_ends_differently_is_not_reported():
    store_ms = PLAN.settings.store_ms
    assert compare(Racing(0.99 * store_ms), Racing(1.01 * store_ms), PLAN).violations == {}


@pytest.mark.slow
def test_task_hop_changes_the_fingerprint_but_is_not_reported(simulator):
    plan = plan_of(0, ("saga",), ("kill",))
    report = compare(simulator, simulator, plan, "task_hop")
    assert report.violations == {}
    assert report.fingerprint != simulator.run(plan).fingerprint


def test_change_that_breaks_no_rule_is_reported(simulator):
    assert simulator.run(PLAN, "steps_are_not_listed").violations == {}
    violations = compare(simulator, simulator, PLAN, "steps_are_not_listed").violations
    assert violations == {"steps of saga0 differs": "[] instead of ['reserve', 'step0']"}


def test_constant_that_has_gone_cannot_be_overridden():
    with pytest.raises(LookupError, match="one definition of NO_SUCH_LIMIT"):
        internals.override(NO_SUCH_LIMIT=1)
