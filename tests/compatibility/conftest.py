"""These tests start processes as the integration tests do."""

import pytest

from tests.compatibility.releases import RELEASES, with_current_tests
from tests.integration.conftest import cluster, launch

__all__ = ["cluster", "launch"]


@pytest.fixture(scope="session")
def package_0_2_0(tmp_path_factory):
    """The first release with jobs, as a source in which today's test programs run."""
    return with_current_tests(RELEASES["0.2.0"], tmp_path_factory.mktemp("release"))


@pytest.fixture(scope="session")
def package_0_3_0(tmp_path_factory):
    """The first release with steps and conversations, as a source in which today's test programs run."""
    return with_current_tests(RELEASES["0.3.0"], tmp_path_factory.mktemp("release"))
