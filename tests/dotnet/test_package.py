"""The NuGet package, installed into a new project outside the checkout with the commands of the guide."""

import os
import shutil
import subprocess
from dataclasses import dataclass

import pytest
from autogen_core import AgentId

from tests.dotnet.programs import HERE, MARKS, actors
from tests.dotnet.test_example import command
from tests.support.clusters import endpoint_of, within
from tests.support.processes import ROOT
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S
from tools.lib import dotnet
from zmqagents import __version__

pytestmark = [*MARKS, pytest.mark.soak]

NO_FEEDS = "<configuration><packageSources><clear /></packageSources></configuration>"


@dataclass
class Order:
    data_points: list[float]
    lines: list[dict]
    prices: dict[str, int]
    kind: str
    total: int = 0


@pytest.fixture
def shop(tmp_path):
    require_tool("dotnet")
    library = "dotnet"
    shutil.copytree(ROOT / library, tmp_path / library, ignore=shutil.ignore_patterns("bin", "obj"))
    (tmp_path / "nuget.config").write_text(NO_FEEDS)
    own = {"NUGET_PACKAGES": str(tmp_path / "cache"), "DOTNET_CLI_HOME": str(tmp_path), "RunAnalyzers": "false"}
    environment = os.environ | dotnet.settings(tmp_path / "built") | own

    def run(line):
        subprocess.run(f"exec {line}", shell=True, cwd=tmp_path, env=environment, check=True, timeout=dotnet.BUILD_S)

    run(command("dotnet pack"))
    assert (tmp_path / f"packages/ZmqAgents.{__version__}.nupkg").exists()
    shutil.rmtree(tmp_path / library)
    run(command("dotnet new") + " --no-restore --no-update-check")
    run(command("dotnet add"))
    shutil.copy(HERE / "shop/Program.cs", tmp_path / "Shop")
    run("dotnet build Shop -warnaserror")
    return ["dotnet", str(tmp_path / "built/bin/Shop/release/Shop.dll")]


async def test_new_project_installs_the_package_and_exchanges_records(shop, cluster):
    python = await cluster.host(discovery_timeout_s=DEADLINE_S)
    environment = {"ZMQAGENTS_CLUSTER": cluster.name, "ZMQAGENTS_SEEDS": endpoint_of(python)}
    order = Order([0.5], [{"name": "tea", "count": 2}, {"name": "tea"}], {"tea": 3}, "gift")
    async with actors(shop) as start:
        await start(waits=False, environment=environment | {"ZMQAGENTS_DISCOVERY": "none"})
        response = await within(python.send_message(order, AgentId("shop", "a")))
    assert response == Order([0.5], [{"name": "tea", "count": 2}, {"name": "tea", "count": 1}], {"tea": 3}, "gift", 9)
