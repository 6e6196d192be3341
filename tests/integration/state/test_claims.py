"""Which cluster may start on a store, and when it claims it."""

import asyncio
import re
import shlex

import pytest

from tests.integration.state.stored import hosting, opened
from tests.support.agents import Counter
from tests.support.commands import run
from tests.support.databases import contents_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import ConfigError
from zmqagents.runtime.durable.hosts import admission
from zmqagents.runtime.durable.hosts.ownership import CLAIM_KEY, owner_in, set_owner
from zmqagents.state.reads import INTERNAL
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.upgrades import CLUSTER_RETENTION_MS
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration


@pytest.fixture
def url(tmp_path):
    return f"sqlite://{tmp_path}/shop.db?synchronous=normal"


async def count(url, cluster, **settings):
    """Start a host, and return how many have started on this store."""
    async with hosting(url, cluster, **settings) as add:
        return await add(1)


async def owner(url):
    async with opened(url) as store:
        return owner_in(await store.get_records([CLAIM_KEY]))


async def record_start(url, cluster, ago_ms=0):
    """Leave what a process of release 0.13.0 does, which claims nothing."""
    async with opened(url) as store:
        start = StoredRecord(f"{INTERNAL}started/{cluster}", 1, "@started", store.now_ms() - ago_ms, b"")
        await store.transact([Transaction([Write(start.key, None, start)])])


async def test_first_named_cluster_claims_the_store(url):
    await count(url, "production")
    for other in ("staging", "default"):
        with pytest.raises(ConfigError, match=f"claimed by cluster 'production'.*ZMQAGENTS_STATE.*state claim {other}"):
            await count(url, other)
    assert await count(url, "production") == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_test", [False, True])
async def test_command_in_the_refusal_works_as_printed(url, is_test):
    await count(url, "production")
    async with AgentCluster() as cluster:
        start = cluster.runtime(state=url).start if is_test else lambda: count(url, "renamed")
        with pytest.raises(ConfigError) as raised:
            await start()
        await run(*shlex.split(re.search("`zmqagents (.*)`", str(raised.value))[1]))
        await start()
    assert await owner(url) == (None if is_test else "renamed")


async def test_one_of_two_clusters_that_find_the_store_unclaimed_wins(engine_url, monkeypatch):
    async def claim_together(store, cluster):
        arrived.append(cluster)
        if len(arrived) == 2:
            both.set()
        await both.wait()
        await claim(store, cluster)

    arrived, both, claim = [], asyncio.Event(), admission.claim_if_unclaimed
    monkeypatch.setattr(admission, "claim_if_unclaimed", claim_together)
    counted = await asyncio.gather(count(engine_url, "a"), count(engine_url, "b"), return_exceptions=True)
    results = dict(zip("ab", counted, strict=True))
    assert results.pop(await owner(engine_url)) == 1
    assert [type(error) for error in results.values()] == [ConfigError]


async def test_unnamed_cluster_keeps_others_out_while_it_runs_and_can_then_be_named(url):
    async with hosting(url, "default") as add:
        with pytest.raises(ConfigError, match="used by the unnamed cluster"):
            await count(url, "staging")
        assert (await add(1), await owner(url)) == (1, None)
    assert (await count(url, "shop"), await owner(url)) == (2, "shop")


@pytest.mark.parametrize("ago_ms", [0, 2 * CLUSTER_RETENTION_MS])
async def test_store_of_an_earlier_release_is_kept_for_its_stopped_cluster(url, ago_ms):
    await record_start(url, "production", ago_ms)
    for other in ("staging", "default"):
        with pytest.raises(ConfigError, match="used by cluster 'production'"):
            await count(url, other)
    assert (await count(url, "production"), await owner(url)) == (1, "production")


async def test_store_of_two_earlier_clusters_refuses_both_until_one_is_named(url):
    await record_start(url, "production")
    await record_start(url, "staging")
    before = contents_of(url.partition("?")[0])
    for cluster, other in (("staging", "production"), ("production", "staging"), ("third", "production")):
        with pytest.raises(ConfigError, match=f"used by cluster '{other}'.*state claim {cluster}"):
            await count(url, cluster)
    assert contents_of(url.partition("?")[0]) == before
    async with opened(url) as store:
        await set_owner(store, "production")
    assert await count(url, "production") == 1


@pytest.mark.parametrize("stopped", ["default", "test-0123456789abcdef"])
async def test_earlier_starts_without_a_name_or_of_tests_keep_no_cluster_out(url, stopped):
    await record_start(url, stopped)
    await record_start(url, "production")
    assert (await count(url, "production"), await owner(url)) == (1, "production")


async def test_name_that_was_given_up_long_ago_does_not_count(url):
    await record_start(url, "former", 2 * CLUSTER_RETENTION_MS)
    await record_start(url, "production")
    with pytest.raises(ConfigError, match="used by cluster 'production'"):
        await count(url, "former")
    assert (await count(url, "production"), await owner(url)) == (1, "production")


async def test_clusters_of_tests_claim_nothing_and_are_refused_by_a_claim(url):
    async def visit():
        async with AgentCluster() as cluster:
            runtime = cluster.runtime(state=url)
            await Counter.register(runtime, "counter", Counter)
            await runtime.start()

    await record_start(url, "test-0123456789abcdef")
    await visit()
    await visit()
    assert await owner(url) is None
    async with opened(url) as store:
        assert list(await store.starts_ms()) == ["test-0123456789abcdef"]
        await set_owner(store, "production")
    with pytest.raises(ConfigError, match="claimed by cluster 'production'"):
        await visit()


async def test_guest_leaves_nothing_that_keeps_a_cluster_out(url):
    await count(url, "staging", guest=True)
    assert await owner(url) is None
    assert (await count(url, "production"), await owner(url)) == (2, "production")
    with pytest.raises(ConfigError, match="claimed by cluster 'production'"):
        await count(url, "staging", guest=True)


async def test_custom_store_is_judged_by_its_heartbeats_and_claimed():
    data = RecordData()
    await count(MemoryRecordStore(data), "staging", guest=True)
    async with hosting(MemoryRecordStore(data), "default"):
        with pytest.raises(ConfigError, match="used by the unnamed cluster"):
            await count(MemoryRecordStore(data), "shop")
    assert (await count(MemoryRecordStore(data), "shop"), await owner(MemoryRecordStore(data))) == (2, "shop")
    with pytest.raises(ConfigError, match="delete its records whose keys start with 'heartbeat/'"):
        await count(MemoryRecordStore(data), "renamed")
    data.heartbeats.clear()
    assert await count(MemoryRecordStore(data), "renamed") == 3


async def test_released_store_admits_a_successor_which_claims_it_only_when_alone(url):
    async with hosting(url, "blue"):
        async with opened(url) as store:
            await set_owner(store, None)
        assert (await count(url, "green"), await owner(url)) == (1, None)
    assert (await count(url, "green"), await owner(url)) == (2, "green")


@pytest.mark.slow
async def test_export_lacks_an_automatic_claim(url, tmp_path):
    await count(url, "production")
    copy = f"sqlite://{tmp_path}/copy.db"
    await run("state", "import", "-", "--state", copy, text=(await run("state", "export", "--state", url)).stdout)
    assert (await count(copy, "staging"), await owner(copy)) == (2, "staging")
