"""A cluster has one store, on real sockets and processes."""

import pytest
from autogen_core import AgentId

from tests.support import commands
from tests.support.accounts import Account, deposit
from tests.support.agents import Echo
from tests.support.clusters import endpoint_of, within
from tests.support.tallies import Increment, Tally
from zmqagents import ConfigError
from zmqagents.keys import make_key
from zmqagents.state import default_url

pytestmark = pytest.mark.integration

TALLY = AgentId("tally", "a")
APP = """
from tests.support.tallies import Tally

async def setup(runtime):
    await Tally.register(runtime, "tally", Tally)
"""


async def test_host_with_an_empty_default_store_borrows_the_clusters(cluster, store):
    box = await cluster.host(state=store)
    host = await cluster.host(Account, Tally, state=default_url(cluster.name))
    await box.wait_for_agents("account")
    assert set(await deposit(box, 10)) == {10}
    assert await within((await box.submit(Increment(1), TALLY)).result()) == 1
    await host.stop()

    await Account.register(box, "account", Account)
    assert set(await deposit(box, 1)) == {11}


async def test_type_that_has_borrowed_does_not_start_empty_before_its_lender(cluster, store):
    default = default_url(cluster.name)
    box = await cluster.host(state=store)
    host = await cluster.host(Account, state=default)
    await deposit(host, 10)
    await host.stop()
    await box.stop()

    with pytest.raises(ConfigError, match="'account' has its states in the store of another member"):
        await cluster.host(Account, state=default)
    script = await cluster.host(state=default)
    with pytest.raises(ConfigError, match="ZMQAGENTS_STATE=cluster to wait"):
        await Account.register(script, "account", Account)
    await cluster.host(state=store)
    assert set(await deposit(await cluster.host(Account, state=default), 1)) == {11}


async def test_borrower_refuses_only_a_type_that_has_data_in_its_default_store(cluster, store):
    default = default_url(cluster.name)
    earlier = await cluster.host(Account, state=default)
    await deposit(earlier, 10)
    await earlier.stop()

    await cluster.host(state=store)
    with pytest.raises(ConfigError, match='state="cluster"'):
        await cluster.host(Account, state=default)
    host = await cluster.host(Echo, state=default)
    with pytest.raises(ConfigError, match="'account' has data in the default store"):
        await Account.register(host, "account", Account)
    await Tally.register(host, "tally", Tally)
    assert await within(host.send_message(Increment(1), TALLY)) == 1


@pytest.fixture
def run_worker(cluster, tmp_path):
    (tmp_path / "tally_app.py").write_text(APP)
    arguments = "run", "tally_app:setup", "--app-dir", str(tmp_path), "--workers", "1"
    place = {"ZMQAGENTS_CLUSTER": cluster.name, "ZMQAGENTS_DISCOVERY": "none"}
    return lambda **environment: commands.run(*arguments, **place, **environment)


async def test_worker_with_another_store_ends_with_the_refusal(cluster, store, run_worker, tmp_path):
    box = await cluster.host(state=store)
    ended = await run_worker(ZMQAGENTS_SEEDS=endpoint_of(box), ZMQAGENTS_STATE=f"sqlite:{tmp_path}/other.db")
    assert ended.status != 0
    assert "ZMQAGENTS_STATE=cluster" in ended.stderr


async def test_worker_with_a_key_and_no_store_ends_with_the_three_ways_out(cluster, run_worker):
    ended = await run_worker(ZMQAGENTS_CLUSTER_KEY=make_key())  # it is refused before it listens
    assert ended.status != 0
    for way_out in (default_url(cluster.name), "cluster", "memory"):
        assert f"ZMQAGENTS_STATE={way_out} " in " ".join(ended.stderr.split())
