"""No cost grows with workers times waiting jobs, except one read by each worker when another goes."""

import pytest

from tests.simulation.cluster.scenarios.growth import Growth
from tests.support.effort import soak

pytestmark = pytest.mark.slow

FEW, MANY = 200, 2_000
HEADER_BYTES = 250  # of a job in a leader's batch


@pytest.mark.timeout(600)
@pytest.mark.parametrize("workers", [3, *soak(30)])
def test_cost_of_each_waiting_job_is_bounded(simulator, workers):
    few, many = (simulator.run_scenario(Growth, seed=0, workers=workers, jobs=jobs) for jobs in (FEW, MANY))
    assert few.violations == many.violations == {}
    assert many.seen["idle"]["bytes"] <= 2 * few.seen["idle"]["bytes"]
    # The leader makes a pass in each period, and another after a change of hosts. Jobs that move are read once more.
    most_reads = {"idle": 1.1, "command": 1.1, "join": 3.5, "stop": workers + 3.5, "crash": workers + 2.5}
    for situation, reads in most_reads.items():
        per_job = {
            name: (count - few.seen[situation][name]) / (MANY - FEW) for name, count in many.seen[situation].items()
        }
        assert per_job["rows"] <= reads, situation
        assert per_job["bytes"] <= 3 * HEADER_BYTES, situation
