"""Fixtures that start and stop the processes of the .NET tests."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping

import pytest

from tests.dotnet.programs import ACTOR, HERE, Actor, StartActor, actors, built, shared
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


@pytest.fixture
async def start_service(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[StartActor]:
    """Starts service/Program.cs, a host with ZmqAgents.Hosting, which joins the running nodes of ``cluster``."""
    async with actors(built(HERE / "service" / "Service.csproj", shared(tmp_path_factory))) as start:

        async def start_in_cluster(environment: Mapping[str, str] | None = None, **settings: object) -> Actor:
            section = {f"ZmqAgents__Seeds__{i}": endpoint for i, endpoint in enumerate(cluster.endpoints())}
            section["ZmqAgents__Cluster"] = cluster.name
            section["ZMQAGENTS_DISCOVERY"] = "none"
            return await start(environment=section | dict(environment or {}), **settings)

        yield start_in_cluster
