"""Fixtures that start and stop the processes of the .NET tests."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.dotnet.programs import ACTOR, StartActor, actors, built, shared
from tests.support.clusters import Cluster, new_cluster


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """A cluster of Python nodes in this process."""
    async with new_cluster() as made:
        yield made


@pytest.fixture
def runtime() -> str:
    """What runs the C# processes of a test; some test modules take each of ``RUNTIMES``."""
    return "dotnet"


@pytest.fixture
async def start_actor(runtime: str, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[StartActor]:
    """Starts C# processes; those that still run are killed after the test."""
    async with actors(built(ACTOR, shared(tmp_path_factory), runtime)) as start:
        yield start
