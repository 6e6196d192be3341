"""These tests start processes as the integration tests do."""

from tests.integration.conftest import cluster, launch

__all__ = ["cluster", "launch"]
