"""A batch outlasts the restart of its only worker, which a newcomer reports as absent meanwhile."""

import pytest

from tests.simulation.cluster.scenarios.restart import CALLS, Restart

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize(("how", "fate"), [("kill", "died"), ("stop", "left")])
def test_batch_outlasts_a_restart(simulator, how, fate, seed):
    outcome = simulator.run_scenario(Restart, seed=seed, how=how, down_s=25)
    assert outcome.violations == {}
    assert outcome.seen["outcomes"] == {"answered": CALLS + 1}
    assert outcome.seen["meanwhile"].endswith(f", and {fate}.")
