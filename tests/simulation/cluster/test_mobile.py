"""The whole runtime on a link of 420 ms, with 5 % loss and pauses of 2 s."""

import pytest

from tests.simulation.cluster.scenarios.mobile import DURATION_S, Mobile
from tests.support.effort import soak


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 20))])
def test_no_call_fails_on_a_mobile_link(simulator, seed):
    outcome = simulator.run_scenario(Mobile, seed=seed)
    assert (outcome.violations, outcome.seen) == ({}, {"returned": DURATION_S})
