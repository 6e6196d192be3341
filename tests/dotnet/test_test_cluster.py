"""``ZmqAgents.Testing.TestCluster``: it behaves as a sidecar does, and the guide's test passes."""

import asyncio
import re

import pytest

from tests.dotnet.programs import HERE, MARKS, actors, built, shared
from tests.support.clusters import endpoint_of
from tests.support.processes import ROOT, programs
from tests.support.timeouts import DEADLINE_S

pytestmark = [*MARKS, pytest.mark.slow]


async def outcomes_of(service):
    return (await service.report("outcomes", 2 * DEADLINE_S))["value"]


@pytest.fixture
async def in_memory(tmp_path, tmp_path_factory):
    """Runs a scenario of the service, with settings that would fail the start of any real node."""
    broken = {"ZMQAGENTS_LIBZMQ": str(tmp_path / "missing.so"), "ZMQAGENTS_DISCOVERY": "neither"}
    async with actors(built(HERE / "service" / "Service.csproj", shared(tmp_path_factory))) as start:

        async def run(scenario):
            return await outcomes_of(await start(waits=False, environment=broken, scenario=scenario))

        yield run


async def test_program_has_the_same_outcomes_as_beside_a_sidecar(in_memory, start_service, cluster, tmp_path):
    store = f"sqlite://{tmp_path}/state.db"
    seed = endpoint_of(await cluster.host(state=store))
    async with programs() as launch:
        sidecar = await launch("sidecar", cluster=cluster.name, discovery="none", seeds=seed, state=store)
        await sidecar.report("started")
        service = await start_service(waits=False, scenario="sidecar")
        real, simulated = await asyncio.gather(outcomes_of(service), in_memory("test cluster"))

    assert simulated == real
    assert real["view"] == "tea,fan,flaky,poison"
    assert real["crossed"] == 1


async def test_guides_test_passes(in_memory):
    guide = (ROOT / "docs" / "csharp-durable.md").read_text(encoding="utf-8")
    test = re.search(r"public class CartTests.*?\n}", guide, re.DOTALL)[0]
    assert test in (HERE / "service" / "Guide.cs").read_text()
    assert await in_memory("guide") == ""


async def test_declared_subclasses_keep_their_class_and_objects_in_a_state_are_warned_of(in_memory):
    outcomes = await in_memory("classes")
    paid, stolen = "Paid { Cents = 5 }", "Stolen { Reason = card }"
    assert outcomes["responses"] == [paid, stolen]
    assert outcomes["handled"] == [f"any: {paid}", f"declined: {stolen}"]
    assert outcomes["declined"] == [stolen]
    [warning] = outcomes["warnings"]
    assert "each object in Receipts.ByDay is a JsonElement" in warning
