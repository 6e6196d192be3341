"""A program that was compiled against the previous release runs on today's library, and beside that release."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest
from autogen_core import MessageContext, RoutedAgent, TopicId, rpc

from tests.compatibility.releases import PREVIOUS, RELEASES
from tests.dotnet.programs import ACTOR, MARKS, RUNTIMES, actors, built, previous_csharp, shared
from tests.support.agents import agent
from tests.support.clusters import endpoint_of, within
from tests.support.processes import ROOT
from tests.support.requirements import require_tool
from tools.lib.dotnet import BUILD_S
from zmqagents.keys import make_key

pytestmark = MARKS

KEY = make_key()  # the previous release has no user key


@dataclass
class Visitor:
    login: str


@dataclass
class Point:
    x: int
    y: int


class Map(RoutedAgent):
    def __init__(self):
        super().__init__("locates")

    @rpc
    async def locate(self, message: str, ctx: MessageContext) -> Point:
        return Point(3, 4)


def has_todays_sources():
    """If so, Mono builds the same bytes, since it ignores the package's version."""
    command = ["git", "diff", "--quiet", RELEASES[PREVIOUS], "--", "dotnet/*.cs"]
    return subprocess.run(command, cwd=ROOT, check=False).returncode == 0


def mcs(*arguments):
    subprocess.run([require_tool("mcs"), *arguments], check=True, timeout=BUILD_S)


@pytest.fixture(scope="module", params=RUNTIMES)
def commands(request, tmp_path_factory):
    """The commands that run one binary: with the library that it was compiled against, and with today's."""
    release = previous_csharp(tmp_path_factory)
    source = release / "tests/dotnet/released"
    folder = tmp_path_factory.mktemp("released")
    old, new = folder / "old", folder / "new"
    old.mkdir()
    if request.param == "dotnet":
        program = Path(built(source / "Released.csproj", release / "build")[-1])
        shutil.copytree(program.parent, new)
        shutil.copy(Path(built(ACTOR, shared(tmp_path_factory))[-1]).with_name("ZmqAgents.dll"), new)
    else:
        program = old / "Released.exe"
        mcs("-target:library", f"-out:{old}/ZmqAgents.dll", f"-recurse:{release}/dotnet/*.cs")
        mcs(f"-r:{old}/ZmqAgents.dll", f"-out:{program}", source / "Program.cs")
        shutil.copytree(old, new)
        mcs("-target:library", f"-out:{new}/ZmqAgents.dll", f"-recurse:{ROOT}/dotnet/*.cs")
        mcs(f"-r:{new}/ZmqAgents.dll", f"-out:{folder}/Recompiled.exe", source / "Program.cs")  # needs no edit either
    return {"old": [request.param, str(program)], "new": [request.param, str(new / program.name)]}


@pytest.fixture
async def python(cluster):
    return await cluster.host(Map, cluster_key=KEY)


@pytest.fixture
async def start(cluster, python, commands):
    environment = {
        "ZMQAGENTS_CLUSTER": cluster.name,
        "ZMQAGENTS_CLUSTER_KEY": KEY,
        "ZMQAGENTS_LISTEN": "loopback",
        "ZMQAGENTS_SEEDS": endpoint_of(python),
    }
    async with contextlib.AsyncExitStack() as stack:
        starts = {library: await stack.enter_async_context(actors(command)) for library, command in commands.items()}
        yield lambda library: starts[library](environment=environment)


async def test_binary_behaves_as_before_through_an_upgrade_and_a_downgrade(python, start, commands):
    host, interfaces = await start("old"), {}
    for steps, library in enumerate(["new", "new", "old"], start=1):
        assert await within(python.send_message(Visitor("ann"), agent("walker"))) == "ann is at 3, 4"
        await within(python.publish_message(1, TopicId("steps", "default")))
        assert await within(python.send_message(0, agent("walker"))) == steps

        successor = await start(library)
        interfaces[library] = set((await successor.report("interface"))["value"].split(";"))
        await host.tell("stop")
        await host.report("stopped")
        host = successor

    assert await within(python.send_message(0, agent("walker"))) == 3
    assert interfaces["old"] - interfaces["new"] == set()
    old, new = (Path(commands[library][-1]).with_name("ZmqAgents.dll").read_bytes() for library in ("old", "new"))
    assert old != new or has_todays_sources()
