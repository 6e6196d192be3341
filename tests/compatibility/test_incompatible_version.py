"""A process whose greeting can't be read: calls end with an error that says so, whichever side has dialled."""

import pytest
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.compatibility.releases import PRERELEASE, checkout
from tests.support.actors import ask, start
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.internals import lifecycle_of
from tests.support.messages import Number

pytestmark = pytest.mark.integration


async def test_calls_fail_and_name_the_incompatible_version(cluster, launch, tmp_path, caplog):
    dialled = await cluster.host(discovery_timeout_s=0.1)
    settings = {"discovery": "none", "seeds": [endpoint_of(dialled)], "kinds": {"tally": "tally"}}
    settings["discovery_timeout_s"] = 0.1
    [old] = await start(launch, cluster.name, "old", source=checkout(PRERELEASE, tmp_path), **settings)
    await old.log("incompatible versions")
    await eventually(lambda: "incompatible versions" in caplog.text)
    dialling = await cluster.host(discovery_timeout_s=0.1, join_timeout_s=0.1, seeds=[await ask(old, "endpoint")])
    await eventually(lambda: "incompatible versions" in lifecycle_of(dialling).running.cluster.explain("tally"))

    for caller in (dialled, dialling):
        with pytest.raises(UndeliverableException, match=r"incompatible versions.*upgrade the older side"):
            await within(caller.send_message(Number(1), AgentId("tally", "x")))
    assert "error" in await ask(old, "call", agent_type="absent", key="x", number=1)
