import pytest

from tests.simulation.cluster.runner import Simulator


@pytest.fixture(scope="session")
def simulator():
    with Simulator(jobs=1) as started:
        yield started
