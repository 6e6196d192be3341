"""Without a cluster key, only the processes of one user meet. Another XDG_STATE_HOME stands for another user."""

import sys

import pytest
from autogen_core.exceptions import UndeliverableException

from tests.support.agents import Echo, agent
from tests.support.clusters import endpoint_of, eventually, gossip_endpoint_of, within
from tests.support.commands import run
from tests.support.forwarders import new_lab
from tests.support.messages import Text
from tests.support.zmtp import greet
from zmqagents import ConfigError
from zmqagents.config import default_file
from zmqagents.drop_in import GrpcWorkerAgentRuntimeHost
from zmqagents.state.urls import default_url
from zmqagents.testing import AgentCluster
from zmqagents.user_key import key_file

pytestmark = pytest.mark.integration

IMPATIENT = {"discovery_timeout_s": 0.1, "join_timeout_s": 0.5}
ADVICE = "another user's, or of a release up to 0.13.0"


@pytest.fixture
def change_user(tmp_path, monkeypatch):
    return lambda: monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))


@pytest.fixture
def no_home(change_user, tmp_path):
    change_user()
    (tmp_path / "home").touch()  # not even root can create a folder in a file


async def test_another_user_reaches_no_agent_and_is_told_why(cluster, change_user, caplog):
    host = await cluster.host(Echo)
    change_user()
    stranger = await cluster.host(**IMPATIENT)
    await eventually(lambda: sum(ADVICE in message for message in caplog.messages) >= 2)  # one from each side
    with pytest.raises(UndeliverableException, match=f"{ADVICE}.*ZMQAGENTS_CLUSTER_KEY"):
        await within(stranger.send_message(Text("hi"), agent("echo")))
    assert host.peers() == stranger.peers() == []


async def test_call_that_finds_nobody_names_other_users_and_older_releases(cluster):
    alone = await cluster.host(**IMPATIENT)
    with pytest.raises(UndeliverableException, match=r"another user .* up to 0\.13\.0"):
        await within(alone.send_message(Text("hi"), agent("echo")))


@pytest.mark.usefixtures("no_home")
@pytest.mark.parametrize("endpoint", [endpoint_of, gossip_endpoint_of])
async def test_plain_connection_is_refused_even_by_a_runtime_without_a_key_file(cluster, caplog, endpoint):
    await greet(endpoint(await cluster.host()), b"NULL")
    await eventually(lambda: "it uses plain connections" in caplog.text)
    assert ADVICE in caplog.text


async def test_forwarder_refuses_another_user_and_keeps_its_key_through_a_reload(change_user, caplog):
    async with new_lab() as lab:
        forwarder = await lab.forwarder(drain_s=0)
        await lab.attached(forwarder)
        change_user()
        await forwarder.replace_keys(None)
        lab.node(forwarder)
        await eventually(lambda: ADVICE in caplog.text)
        assert len(forwarder.relay.attached) == 1


async def test_first_runtime_of_a_new_user_is_the_seed_of_a_later_process(cluster, change_user):
    change_user()
    host = await cluster.host(Echo)
    done = await run("peers", "--cluster", cluster.name, "--discovery", "none", "--seed", endpoint_of(host))
    assert host.config.instance_id in done.stdout


@pytest.mark.usefixtures("no_home")
async def test_runtimes_of_one_process_meet_by_seeds_without_a_writable_home(cluster):
    _, caller = await cluster.pair(Echo)
    assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")


@pytest.mark.usefixtures("no_home")
async def test_test_cluster_needs_no_writable_home():
    async with AgentCluster() as cluster, cluster.runtime() as host, cluster.runtime() as caller:
        await Echo.register(host, "echo", Echo)
        assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")


@pytest.mark.usefixtures("no_home")
async def test_host_of_the_drop_in_says_what_to_set_without_a_writable_home():
    with pytest.raises(ConfigError, match="Set XDG_STATE_HOME"):
        GrpcWorkerAgentRuntimeHost("localhost:0").start()


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")
async def test_default_store_and_its_side_files_are_private(cluster, change_user):
    change_user()
    await cluster.host(state=default_url(cluster.name))
    files = list(key_file().parent.iterdir())
    assert {f"{default_file(cluster.name)}{suffix}" for suffix in ("", "-wal", "-shm")} <= set(map(str, files))
    assert [path for path in (key_file().parent, *files) if path.stat().st_mode & 0o077] == []
