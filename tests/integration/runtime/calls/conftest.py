"""Fixtures of the tests of calls."""

import pytest

from zmqagents.runtime.activations import placement


@pytest.fixture(autouse=True)
def _forget_handled_classes():
    """Some tests patch the dispatch of a shared agent class, which would stay cached as handling any message."""
    yield
    placement.handled_classes.cache_clear()
