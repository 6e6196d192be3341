"""A member of the previous release counts for the cluster's store, although it is never refused itself."""

import pytest
from autogen_core import AgentId

from tests.support.clusters import eventually, within
from tests.support.tallies import Increment, Tally
from zmqagents import ConfigError
from zmqagents.state import default_url

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TALLY = AgentId("tally", "a")


async def test_store_of_the_previous_release_is_the_clusters(cluster, start_runtime, start_member, previous, tmp_path):
    caller = await start_runtime()
    store = f"sqlite:{tmp_path}/old.db"
    await start_member("tally_host", previous, state=store, instance_id="old")
    await caller.wait_for_agents("tally")
    with pytest.raises(ConfigError, match="is not the store of old"):
        await start_runtime(state=f"sqlite:{tmp_path}/new.db")
    with pytest.raises(ConfigError, match="'tally' is persisted"):  # it lends nothing
        await start_runtime(Tally, state=default_url(cluster.name))

    script = await start_runtime(state=default_url(cluster.name))
    assert await within((await script.submit(Increment(1), TALLY)).result()) == 1
    await start_runtime(Tally, state=store)
    await eventually(lambda: len(caller.peers()) == 3)
    assert await within(caller.send_message(Increment(1), TALLY)) == 2
