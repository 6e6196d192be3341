"""A pytest plugin that gives each test an isolated cluster, and always stops its runtimes.

Enable it with ``pytest_plugins = ["zmqagents.testing"]`` in a conftest.py or a test module::

    async def test_worker_responds(agent_cluster):
        host, caller = agent_cluster.runtime(), agent_cluster.runtime()

    async def test_refund_expires(agent_runtime, agent_cluster):
        ...
        await agent_cluster.advance(timedelta(days=2))

The runtimes communicate as separate processes would. They find each other at reserved ports, without multicast, so
concurrent test runs never meet. ``crash_test`` creates its own clusters, and the plugin lists what it has tried.

(PYTEST_DONT_REWRITE: there are no assertions here, and a conftest.py may import this before pytest does.)
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import TYPE_CHECKING

from zmqagents.testing.cluster import AgentCluster, ReplayWarning
from zmqagents.testing.crashes import SUMMARY_PREFIX, CrashTestWarning, crash_test
from zmqagents.testing.effects import effect
from zmqagents.testing.outcomes import CrashOutcome

if TYPE_CHECKING:
    import pytest

    from zmqagents.runtime.api.client import ZmqAgentRuntime

try:
    from pytest_asyncio import fixture
except ModuleNotFoundError:
    try:  # anyio's plugin takes pytest's own
        from pytest import fixture  # type: ignore[no-redef]  # noqa: PT013
    except ModuleNotFoundError:  # AgentCluster also serves other test frameworks
        from contextlib import asynccontextmanager as fixture  # type: ignore[no-redef]

__all__ = [
    "AgentCluster",
    "CrashOutcome",
    "CrashTestWarning",
    "ReplayWarning",
    "agent_cluster",
    "agent_runtime",
    "crash_test",
    "effect",
]


@fixture
async def agent_cluster() -> AsyncIterator[AgentCluster]:
    """Provide an ``AgentCluster`` that is closed after the test."""
    async with AgentCluster() as cluster:
        yield cluster


@fixture
async def agent_runtime(agent_cluster: AgentCluster) -> AsyncIterator[ZmqAgentRuntime]:
    """Provide a runtime of ``agent_cluster`` that has a store. Register its agents, then start it."""
    yield agent_cluster.runtime(state=agent_cluster.store)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show the summaries that passing crash tests have printed, which pytest would otherwise hide."""
    for report in terminalreporter.getreports("passed"):
        for line in report.capstdout.splitlines():
            if line.startswith(SUMMARY_PREFIX):
                terminalreporter.write_line(f"{report.nodeid}: {line}")
