"""Fixtures that start and stop runtimes and processes."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent, echo
from tests.support.clusters import Cluster, new_cluster
from tests.support.processes import Launch, programs
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import Conversation, host

pytest.register_assert_rewrite("tests.integration.conversations.functions.stories")


@pytest.fixture
async def launch() -> AsyncIterator[Launch]:
    """Starts programs of this suite; those that still run are killed after the test."""
    async with programs() as launch_program:
        yield launch_program


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """A cluster of nodes in this process."""
    async with new_cluster() as made:
        yield made


@pytest.fixture
def store(tmp_path):
    return f"sqlite:///{tmp_path}/state.db"


@pytest.fixture
async def there(cluster, store):
    """The runtime that hosts the agents."""
    return await cluster.host(state=store, drain_timeout_s=0.1)


@pytest.fixture
async def here(cluster, there):
    """Their caller, which has no store."""
    return await cluster.host()


@pytest.fixture
def hosted(here, there):
    """Hosts a function of the turn, and returns Ann's conversation with it."""

    async def host_function(respond=echo, agent=None, adapter=PlainAdapter, **options):
        await host(there, agent or PlainAgent(respond), adapter=adapter, **options)
        await here.wait_for_agents("plain")
        return Conversation(here, "plain", "ann")

    return host_function


@pytest.fixture
async def runtime(cluster):
    """A runtime whose store is in memory."""
    return await cluster.host(state=MemoryRecordStore(RecordData()), drain_timeout_s=0.1)
