import pytest

from tests.simulation.cluster.runner import Simulator


@pytest.fixture(scope="package")  # so that the CPU report charges it to a file of this folder
def simulator():
    with Simulator(jobs=1) as started:
        yield started
