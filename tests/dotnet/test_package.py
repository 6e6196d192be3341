"""The NuGet packages, installed into new projects outside the checkout with the commands of the guide."""

import os
import re
import shutil
import subprocess
from dataclasses import dataclass, make_dataclass
from decimal import Decimal

import httpx
import pytest
from autogen_core import AgentId

from tests.dotnet.programs import HERE, MARKS, actors
from tests.dotnet.test_example import GUIDE, command
from tests.support.clusters import within
from tests.support.processes import ROOT
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S
from tools.lib import dotnet
from zmqagents import JsonSerializer, __version__

pytestmark = [*MARKS, pytest.mark.slow, pytest.mark.timeout(900)]

NO_FEEDS = "<configuration><packageSources><clear /></packageSources></configuration>"


@dataclass
class Order:
    data_points: list[float]
    lines: list[dict]
    prices: dict[str, int]
    kind: str
    total: int = 0


@dataclass
class Receipt:
    total_price: Decimal


@pytest.fixture
def install(tmp_path):
    """Packs some libraries, and builds a program in a new project that has the last one. Returns its command."""
    require_tool("dotnet")
    (tmp_path / "nuget.config").write_text(NO_FEEDS)
    own = {"NUGET_PACKAGES": str(tmp_path / "cache"), "DOTNET_CLI_HOME": str(tmp_path), "RunAnalyzers": "false"}
    environment = os.environ | dotnet.settings(tmp_path / "built") | own

    def run(line):
        subprocess.run(f"exec {line}", shell=True, cwd=tmp_path, env=environment, check=True, timeout=dotnet.BUILD_S)

    def build(libraries, project, source):
        for library in libraries:
            shutil.copytree(ROOT / library, tmp_path / library, ignore=shutil.ignore_patterns("bin", "obj"))
            run(command(f"dotnet pack {library}/"))
        assert (tmp_path / f"packages/ZmqAgents.{__version__}.nupkg").exists()
        for library in libraries:
            shutil.rmtree(tmp_path / library)
        run(command(f"--output {project}") + " --no-restore --no-update-check")
        run(command(f"dotnet add {project}"))
        (tmp_path / project / "Program.cs").write_text(source)
        run(f"dotnet build {project} -warnaserror")
        return ["dotnet", str(tmp_path / f"built/bin/{project}/release/{project}.dll")]

    return build


def joining(cluster):
    [seed] = cluster.endpoints()
    return {"ZMQAGENTS_CLUSTER": cluster.name, "ZMQAGENTS_SEEDS": seed, "ZMQAGENTS_DISCOVERY": "none"}


async def test_new_web_project_installs_both_packages_and_runs_the_program_of_the_guide(install, cluster):
    program = install(["dotnet", "dotnet-hosting"], "Shop", re.search(r"```csharp\n(.*?)```", GUIDE, re.DOTALL)[1])
    python = await cluster.host(discovery_timeout_s=DEADLINE_S)
    python.add_message_serializer(JsonSerializer(Receipt))
    order = make_dataclass("Order", [("item", str), ("count", int)])("tea", 2)
    web = {"ASPNETCORE_URLS": "http://127.0.0.1:0", "Logging__Console__LogToStandardErrorThreshold": "Trace"}
    async with actors(program) as start, httpx.AsyncClient(trust_env=False, timeout=DEADLINE_S) as client:
        shop = await start(waits=False, environment=joining(cluster) | web)
        assert await within(python.send_message(order, AgentId("orders", "ann"))) == Receipt(Decimal(5))
        await shop.log("Application started")
        url = re.search(r"Now listening on: (\S+)", shop.stderr)[1]
        response = await client.post(f"{url}/orders/bob", json={"item": "tea", "count": 3})
        assert response.json() == {"totalPrice": 7.5}
        await shop.stop()


@pytest.mark.soak
async def test_new_project_installs_the_package_and_exchanges_records(install, cluster):
    program = install(["dotnet"], "Worker", (HERE / "shop/Program.cs").read_text())
    python = await cluster.host(discovery_timeout_s=DEADLINE_S)
    order = Order([0.5], [{"name": "tea", "count": 2}, {"name": "tea"}], {"tea": 3}, "gift")
    async with actors(program) as start:
        await start(waits=False, environment=joining(cluster))
        response = await within(python.send_message(order, AgentId("shop", "a")))
    assert response == Order([0.5], [{"name": "tea", "count": 2}, {"name": "tea", "count": 1}], {"tea": 3}, "gift", 9)
