"""A Redis server that can lose confirmed writes is refused, unless its URL accepts that."""

from contextlib import ExitStack

import pytest
import redis

from tests.integration.state.stored import hosting, values
from tests.support.clusters import eventually
from tests.support.commands import run
from tests.support.databases import RedisServer, contents_of, running
from tests.support.replication import ClusterNode, Sentinel, TcpRedis
from zmqagents import StoreError

pytestmark = pytest.mark.integration

STOCK = "--appendonly", "no"
ACCEPT = "?allow_data_loss=true"


async def refusal(url):
    with pytest.raises(StoreError, match=r"can lose confirmed writes.*\?allow_data_loss=true") as raised:
        async with hosting(url, instance_id="newcomer"):
            pass
    assert raised.value.committed is False
    return str(raised.value)


async def total_after_adding(url, amount=1):
    async with hosting(url) as add:
        return await add(amount)


@pytest.fixture
def stock():
    with running(RedisServer(*STOCK)) as server:
        yield server


@pytest.fixture
def replicated():
    """A primary and its replica, both without ``appendonly``."""
    with (
        running(TcpRedis(*STOCK)) as primary,
        running(TcpRedis(*STOCK, "--replicaof", "127.0.0.1", str(primary.port))) as replica,
    ):
        yield primary, replica


async def test_stock_server_is_refused_untouched_until_it_has_the_setting_that_the_error_gives(stock):
    assert "`CONFIG SET appendonly yes`" in await refusal(stock.url)
    assert contents_of(stock.url) == []
    with redis.Redis.from_url(stock.url) as admin:
        admin.config_set("appendonly", "yes")
    assert await total_after_adding(stock.url) == 1


@pytest.mark.parametrize("kind", ["redis", "valkey", "redis+sentinel", "redis+cluster"])
async def test_each_kind_of_url_is_refused_without_the_option_and_quiet_with_it(kind, caplog):
    with ExitStack() as stack:
        server = stack.enter_context(running((ClusterNode if "cluster" in kind else TcpRedis)(*STOCK)))
        url = f"{kind}://127.0.0.1:{server.port}"
        if "cluster" in kind:
            server.ask("CLUSTER ADDSLOTSRANGE", 0, 16_383)
            await eventually(lambda: server.ask("CLUSTER INFO")["cluster_state"] == "ok")
        if "sentinel" in kind:
            url = f"{kind}://127.0.0.1:{stack.enter_context(running(Sentinel(server))).port}/shop"
        await refusal(url)
        await refusal(f"{url}?allow_data_loss=false")
        caplog.clear()
        assert await total_after_adding(url + ACCEPT) == 1
    assert "stores agents' states, but" not in caplog.text


async def test_only_the_cluster_node_with_the_keys_is_judged():
    with running(ClusterNode()) as owner, running(ClusterNode(*STOCK)) as other:
        owner.ask("CLUSTER ADDSLOTSRANGE", 0, 16_383)
        other.ask("CLUSTER MEET", "127.0.0.1", owner.port, owner.bus_port)
        await eventually(lambda: all(node.ask("CLUSTER INFO")["cluster_state"] == "ok" for node in (owner, other)))
        assert await total_after_adding(other.url) == 1


@pytest.mark.parametrize("policy", ["volatile-lru", "volatile-ttl", "allkeys-lfu"])
async def test_evicting_policy_is_refused_with_maxmemory(policy):
    with running(RedisServer("--maxmemory-policy", policy, "--maxmemory", "100000000")) as server:
        assert f"`maxmemory-policy {policy}` and `maxmemory 100000000`" in await refusal(server.url)
        assert await total_after_adding(server.url + ACCEPT) == 1


@pytest.mark.parametrize("options", [("--maxmemory-policy", "allkeys-lru"), ("--maxmemory", "100mb")])
async def test_server_that_never_evicts_is_accepted(options):
    with running(RedisServer(*options)) as server:
        assert await total_after_adding(server.url) == 1


async def test_error_names_both_faults():
    with running(RedisServer(*STOCK, "--maxmemory-policy", "allkeys-lru", "--maxmemory", "100mb")) as server:
        error = await refusal(server.url)
    assert "`appendonly yes`" in error
    assert "`maxmemory-policy noeviction`" in error


async def test_user_without_info_is_only_warned_and_one_without_config_is_refused(stock, caplog):
    with redis.Redis.from_url(stock.url) as admin:
        for command in ("info", "config"):
            admin.execute_command("ACL SETUSER", f"no-{command}", "on", ">secret", "~*", "+@all", f"-{command}")
    assert await total_after_adding(stock.url.replace("//", "//no-info:secret@", 1)) == 1
    assert "this user may not run INFO" in caplog.text
    assert "secret" not in await refusal(stock.url.replace("//", "//no-config:secret@", 1))


async def test_running_process_follows_a_failover_to_a_primary_that_a_new_one_refuses(replicated):
    primary, replica = replicated
    await eventually(replica.is_replicating)
    with running(Sentinel(primary)) as sentinel:
        await eventually(lambda: sentinel.ask("INFO")["master0"]["slaves"] == 1)
        url = f"redis+sentinel://127.0.0.1:{sentinel.port}/shop"
        async with hosting(url, instance_id="first") as add:
            await add(5)
            await eventually(lambda: replica.ask("KEYS", "*:agent:counter/a"))
            primary.kill()
            await eventually(lambda: sentinel.ask("INFO")["master0"]["address"] == f"127.0.0.1:{replica.port}")
            assert await add(5) == 10
            await refusal(url)


async def test_replica_without_appendonly_can_be_read(replicated):
    primary, replica = replicated
    await eventually(replica.is_replicating)
    await total_after_adding(f"{primary.url}?replicas=1")
    assert list(await values(replica.url)) == ["counter/a"]


async def test_url_that_awaits_replicas_needs_no_appendonly(stock):
    assert await values(f"{stock.url}?replicas=1") == {}


@pytest.mark.slow
async def test_commands_read_a_refused_server_but_write_only_with_the_option(stock, tmp_path):
    await total_after_adding(stock.url + ACCEPT, 7)
    before, file = contents_of(stock.url), str(tmp_path / "export.jsonl")
    assert (await run("state", "export", "--output", file, "--state", stock.url)).status == 0
    assert "counter" in (await run("state", "list", "--state", stock.url)).stdout
    assert (await run("jobs", "list", "--state", stock.url)).status == 0
    for command in (("import", file), ("forget", "counter/a")):
        done = await run("state", *command, "--state", stock.url)
        assert (done.status, ACCEPT in done.stderr) == (1, True)
    assert contents_of(stock.url) == before
    assert (await run("state", "import", file, "--state", stock.url + ACCEPT)).status == 0
