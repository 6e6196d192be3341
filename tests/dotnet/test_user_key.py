"""C# and Python processes without a cluster key. unit/UserKeyTests.cs and unit/FolderTests.cs have the rules."""

import os
import stat

import pytest

from tests.dotnet.programs import MARKS, RUNTIMES
from tests.support.agents import Echo, Text, agent
from tests.support.clusters import endpoint_of, within
from tests.support.ports import free_port
from tests.support.requirements import require
from tests.support.timeouts import DEADLINE_S
from zmqagents.user_key import key_file, user_key

pytestmark = [*MARKS, pytest.mark.parametrize("runtime", RUNTIMES)]

NOBODY = 65534


@pytest.fixture(autouse=True)
def file(tmp_path, monkeypatch):
    """The key's file, which doesn't exist yet."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "zoë's state"))
    return key_file()


async def call_each_other(python, actor):
    await python.wait_for_agents("sharp", timeout_s=DEADLINE_S)
    assert await within(python.send_message(Text("hi"), agent("sharp"))) == Text("hi")
    assert await actor.ask("call", agent="echo/a", content="hi") == {"content": "hi"}


async def refusal(start_actor):
    actor = await start_actor(waits=False, environment={"ZMQAGENTS_PORT": str(free_port())})  # it expects peers
    return (await actor.report("refused"))["value"]


async def test_python_reads_the_key_that_csharp_creates(cluster, start_actor, file):
    actor = await start_actor(cluster=cluster.name, type="sharp")
    assert [stat.S_IMODE(path.stat().st_mode) for path in (file.parent, file)] == [0o700, 0o600]
    await call_each_other(await cluster.host(Echo, seeds=[actor.endpoint]), actor)


async def test_key_is_in_the_home_by_default(cluster, start_actor, tmp_path):
    await start_actor(cluster=cluster.name, environment={"XDG_STATE_HOME": "", "HOME": str(tmp_path)})
    assert (tmp_path / ".local/state/zmqagents/local.key").exists()


async def test_process_with_another_users_key_is_rejected_and_told_why(cluster, start_actor, tmp_path):
    python = await cluster.host(Echo)
    other = {"XDG_STATE_HOME": str(tmp_path / "other")}
    actor = await start_actor(cluster=cluster.name, seeds=endpoint_of(python), environment=other, waits=False)
    await actor.log("may be another user's, or of release 0.13.0 or older")
    assert not python.peers()


async def test_insecure_lan_is_plain_and_creates_no_key(cluster, start_actor, file):
    actor = await start_actor(cluster=cluster.name, type="sharp", environment={"ZMQAGENTS_INSECURE_LAN": "1"})
    await call_each_other(await cluster.host(Echo, seeds=[actor.endpoint], insecure_lan=True), actor)
    assert not file.exists()


async def test_key_that_others_can_read_is_refused(start_actor, file):
    user_key()
    file.chmod(0o640)
    assert f"{file}, is open to other users. Delete it" in await refusal(start_actor)


async def test_key_or_folder_of_another_user_is_refused(start_actor, file):
    require(os.geteuid() == 0, "needs root, to give a file away")
    user_key()
    os.chown(file, NOBODY, -1)
    assert f"{file}, belongs to another user. Delete it" in await refusal(start_actor)
    os.chown(file.parent, NOBODY, -1)
    assert "belongs to another user. Set XDG_STATE_HOME" in await refusal(start_actor)
