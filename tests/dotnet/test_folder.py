"""mDNS finds the unnamed cluster only in its folder, in C# as in Python. unit/FolderTests.cs has the rules."""

import pytest

from tests.dotnet.programs import MARKS
from tests.support.agents import Echo
from tests.support.clusters import joined_peers

pytestmark = MARKS

UNNAMED = {"cluster": "default", "discovery": "mdns"}


@pytest.fixture
def enter(tmp_path, monkeypatch):
    """Changes the working directory, which the processes inherit."""

    def enter_folder(name):
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
        monkeypatch.chdir(tmp_path / name)

    return enter_folder


async def test_call_reaches_python_across_a_deploy_but_not_from_another_project(cluster, start_actor, enter, tmp_path):
    current = tmp_path / "shop/current"
    enter("shop/zoë-1")
    current.symlink_to("zoë-1")
    python = await cluster.host(Echo, **UNNAMED)

    enter("blog")
    stranger = await start_actor(**UNNAMED)
    await stranger.tell("call", agent="echo/a", content="hi")

    enter("shop/zoë-2")
    current.unlink()
    current.symlink_to("zoë-2")
    successor = await start_actor(**UNNAMED)
    assert await successor.ask("call", agent="echo/a", content="hi") == {"content": "hi"}

    failure = (await stranger.report("call"))["value"]["text"]
    assert f"is unnamed, so it finds only processes that were started in {tmp_path / 'blog'}." in failure
    assert "ZMQAGENTS_CLUSTER" in failure
    assert joined_peers(python) == 1
