"""The C# library on Windows' .NET, under Wine, beside Python on Linux."""

import asyncio
import shutil
import stat
from pathlib import Path

import pytest
from autogen_core import AgentId

from tests.dotnet.programs import ACTOR, actors, built, shared
from tests.support.agents import Echo, Text
from tests.support.clusters import within
from tests.windows.wine import windows_dotnet
from zmqagents.keys import make_key
from zmqagents.user_key import key_file

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]  # the first test may have to install .NET

SHARP = AgentId("sharp", "a")


@pytest.fixture
def dotnet_and_libraries(wine):
    return windows_dotnet(wine)


@pytest.fixture
def libraries(dotnet_and_libraries):
    return dotnet_and_libraries[1]


@pytest.fixture
async def start_actor(dotnet_and_libraries, tmp_path, tmp_path_factory):
    """Starts a copy of the program that is in ``tmp_path``."""
    program = Path(built(ACTOR, shared(tmp_path_factory))[-1])
    shutil.copytree(program.parent, tmp_path, dirs_exist_ok=True)
    async with actors([*dotnet_and_libraries[0], f"Z:{tmp_path / program.name}"]) as start:
        yield start


async def test_encrypted_calls_go_both_ways_with_the_library_that_the_variable_names(cluster, start_actor, libraries):
    key = make_key()
    python = await cluster.host(Echo, cluster_key=key)
    environment = {"ZMQAGENTS_LIBZMQ": f"Z:{libraries}/libzmq.dll".replace("/", "\\")}
    seed = cluster.endpoints()[0]
    actor = await start_actor(cluster=cluster.name, seeds=seed, cluster_key=key, type="sharp", environment=environment)

    texts = [Text(f"é{number}") for number in range(100)] + [Text("x" * (2 << 20))]
    assert await within(asyncio.gather(*(python.send_message(text, SHARP) for text in texts))) == texts
    assert await actor.ask("call", agent="echo/a", content="hi") == {"content": "hi"}
    assert await actor.ask("call", agent="echo/a", content="x", times=2 << 20) == 2 << 20
    await actor.tell("stop")
    assert await actor.exit_code() == 0


async def test_windows_creates_a_user_key_that_python_can_use(cluster, start_actor, libraries, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    environment = {"WINEPATH": f"Z:{libraries}", "XDG_STATE_HOME": f"Z:{tmp_path}/state"}
    actor = await start_actor(cluster=cluster.name, type="sharp", environment=environment)
    assert not key_file().stat().st_mode & stat.S_IRWXO  # an ordinary file has these rights
    key_file().chmod(0o600)  # Wine gives a user's rights to the group too
    python = await cluster.host(seeds=[actor.endpoint])
    assert await within(python.send_message(Text("hi"), SHARP)) == Text("hi")


async def test_library_is_found_on_the_path_and_beside_the_program(cluster, start_actor, libraries, tmp_path):
    settings = {"cluster": cluster.name, "discovery": "mdns"}
    await start_actor(type="sharp", environment={"WINEPATH": f"Z:{libraries}"}, **settings)
    for pattern in ("libzmq-*.dll", "libsodium.dll", "*64.dll"):
        for file in libraries.glob(pattern):
            shutil.copy(file, tmp_path)
    caller = await start_actor(**settings)
    assert await caller.ask("call", agent="sharp/a", content="hi") == {"content": "hi"}


@pytest.mark.parametrize(
    ("environment", "advice"),
    [
        ({}, "install conda-forge's zeromq"),
        ({"ZMQAGENTS_LIBZMQ": r"C:\none.dll"}, r"'C:\none.dll' can't be loaded"),
        ({"ZMQAGENTS_LIBZMQ": r'"C:\none.dll"'}, "remove the quotes"),
    ],
)
async def test_missing_library_is_refused_with_advice_for_windows(cluster, start_actor, environment, advice):
    actor = await start_actor(cluster=cluster.name, cluster_key=make_key(), environment=environment, waits=False)
    assert advice in (await actor.report("refused"))["value"]
