"""These tests start processes as the integration tests do."""

from functools import partial

import pytest

from tests.compatibility.releases import shared, with_current_tests
from tests.integration.conftest import cluster, launch
from zmqagents.keys import make_key

__all__ = ["cluster", "launch"]


@pytest.fixture(scope="session")
def cluster_key():
    """Two releases share a cluster only if it has a key."""
    return make_key()


@pytest.fixture
def start_runtime(cluster, cluster_key):
    """Starts a runtime of the cluster in this process."""
    return partial(cluster.host, cluster_key=cluster_key)


@pytest.fixture
def start_member(cluster, cluster_key, launch):
    """Starts a program as a member of the cluster. Its ``source`` is ``previous``, or ``ROOT`` for this code."""

    async def start(program, source, **settings):
        place = {"cluster": cluster.name, "discovery": "none", "listen": "loopback", "seeds": cluster.endpoints()}
        member = await launch(program, source=source, cluster_key=cluster_key, **(place | settings))
        await member.report("started")
        return member

    return start


@pytest.fixture(scope="session")
def package_of(tmp_path_factory):
    """Returns the package of a release, as a source in which today's test programs run."""
    return lambda version: shared(tmp_path_factory, with_current_tests, version)
