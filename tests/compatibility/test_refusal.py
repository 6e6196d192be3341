"""Real processes of releases before 0.13.0 are refused, and both sides say why."""

import pytest
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.compatibility.releases import RELEASES
from tests.support.clusters import eventually, joined_peers, node_of, within
from tests.support.forwarders import new_lab
from tests.support.mistakes import messages_named
from tests.support.ports import free_port
from tests.support.tallies import Increment, Tally
from tests.support.timeouts import NEVER_S
from zmqagents import ConfigError
from zmqagents.keys import make_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]

REFUSAL = "old runs zmqagents 0.12.0 or earlier"
FIRST, *BETWEEN, LAST = list(RELEASES)[: list(RELEASES).index("0.13.0")]
OUTDATED = [FIRST, *(pytest.param(version, marks=pytest.mark.soak) for version in BETWEEN), LAST]
KEY = make_key()
TALLY = AgentId("tally", "ann")


@pytest.fixture
def start(cluster, launch, package_of):
    """Starts a host of tallies with a release, and returns it with its endpoint."""

    async def start_host(version, instance_id="old", **settings):
        port = free_port()
        place = {"cluster": cluster.name, "cluster_key": KEY, "discovery": "none", "listen": "loopback", "port": port}
        host = await launch("tally_host", source=package_of(version), instance_id=instance_id, **(place | settings))
        await host.report("started")
        return host, f"tcp://127.0.0.1:{port}"

    return start_host


@pytest.mark.parametrize("version", OUTDATED)
async def test_outdated_process_that_starts_second_gets_no_call(cluster, start, caplog, version):
    runtime = await cluster.host(cluster_key=KEY, discovery_timeout_s=0.1)
    old, _ = await start(version, seeds=cluster.endpoints(), join_timeout_s=0.5)
    await old.log(REFUSAL)
    await eventually(lambda: messages_named(caplog, "peer-incompatible"))
    with pytest.raises(UndeliverableException, match=REFUSAL):
        await within(runtime.send_message(Increment(1), TALLY))
    assert runtime.peers() == []


async def test_call_of_an_outdated_process_fails_without_a_flood_of_refusals(cluster, start, caplog):
    runtime = await cluster.host(cluster_key=KEY, discovery="mdns")  # so it dials, and its HELLO has its types
    await Tally.register(runtime, "upgraded", Tally)
    old, _ = await start(LAST, discovery="mdns", join_timeout_s=0.5, discovery_timeout_s=1)
    await old.log(REFUSAL)
    await old.tell("call", agent="upgraded/ann")
    assert "upgraded" in (await old.report("called"))["error"]
    assert await within(runtime.send_message(Increment(1), AgentId("upgraded", "ann"))) == 1
    assert 0 < old.stderr.count(REFUSAL) < 20
    assert 0 < len(messages_named(caplog, "peer-incompatible")) < 20


@pytest.mark.parametrize("version", OUTDATED)
async def test_start_inside_an_outdated_cluster_raises_at_once(cluster, start, version):
    old, seed = await start(version)
    with pytest.raises(ConfigError, match=f"{REFUSAL}.* stop all such processes"):
        await cluster.host(cluster_key=KEY, seeds=[seed], join_timeout_s=NEVER_S)
    await old.log(REFUSAL)


async def test_start_raises_if_mdns_shows_an_outdated_process(cluster, start):
    old, _ = await start(LAST, discovery="mdns")
    with pytest.raises(ConfigError, match=REFUSAL):
        await cluster.host(cluster_key=KEY, discovery="mdns")
    await old.log(REFUSAL)


async def test_start_raises_if_only_a_forwarder_leads_to_an_outdated_process(cluster, start):
    async with new_lab() as lab:
        forwarder = await lab.forwarder(cluster=cluster.name, cluster_key=KEY)
        [url] = forwarder.endpoints
        old, _ = await start(LAST, broker_url=url)
        with pytest.raises(ConfigError, match=REFUSAL):
            await cluster.host(cluster_key=KEY, broker_url=url, join_timeout_s=NEVER_S)
        await old.log(REFUSAL)


async def test_start_beside_the_previous_release_raises_until_the_outdated_process_has_stopped(cluster, start):
    previous, seed = await start("0.13.0", "previous")
    old, _ = await start(LAST, seeds=[seed])
    runtime = cluster.make(cluster_key=KEY, seeds=[seed], join_timeout_s=NEVER_S)
    with pytest.raises(ConfigError, match=REFUSAL):
        await within(runtime.start())
    await old.tell("stop")
    await old.exit_code()
    await within(runtime.start())
    assert await within(runtime.send_message(Increment(1), TALLY)) == 1
    assert REFUSAL not in previous.stderr


async def test_outdated_process_that_joins_through_the_previous_release_gets_no_call(cluster, start, caplog):
    _, seed = await start("0.13.0", "previous")
    runtime = await cluster.host(cluster_key=KEY, seeds=[seed])
    old, _ = await start(LAST, seeds=[seed], join_timeout_s=0.5)
    await old.log(REFUSAL)
    await eventually(lambda: joined_peers(runtime) == 2 and messages_named(caplog, "peer-incompatible"))
    node = node_of(runtime)
    assert [node.membership.get(host).instance_id for host in node.directory.hosts("tally")] == ["previous"]
