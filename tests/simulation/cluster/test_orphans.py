"""Wrong clocks can delay a dead member's events until the next pass, but never strand or reorder them."""

import pytest

from tests.simulation.cluster.scenarios.orphans import SWEEP_S, Orphans

pytestmark = pytest.mark.slow

SOON_S = 5


@pytest.mark.parametrize(
    ("skew_s", "pauses_s", "most_s"),
    [
        pytest.param(0, [1, 20], SOON_S, id="met late"),
        pytest.param(-3_600, [1, 20], SOON_S, id="behind, met late"),
        pytest.param(3_600, [0.1, 0.1], SOON_S, id="ahead, met at once"),
        pytest.param(3_600, [20, 0.1], SOON_S, id="ahead, met after the first event"),
        pytest.param(3_600, [1, 20], SWEEP_S, id="ahead, met late"),
    ],
)
def test_events_of_a_dead_script_arrive_in_order(simulator, skew_s, pauses_s, most_s):
    outcome = simulator.run_scenario(Orphans, seed=0, skew_s=skew_s, pauses_s=pauses_s)
    assert outcome.violations == {}
    assert (outcome.seen["handled_before"], outcome.seen["handled"]) == ([], ["0", "1"])
    assert outcome.seen["delay_s"] < most_s
