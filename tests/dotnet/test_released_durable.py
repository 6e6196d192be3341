"""The previous release's DurableAgents run unchanged on today's libraries, and with either release's sidecar."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import pytest
from autogen_core import TopicId

from tests.dotnet.ledgers import PROJECT, built_ledgers, new_site
from tests.dotnet.programs import MARKS, previous_csharp, shared
from tests.support.ledgers import Act
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S
from zmqagents.keys import make_key

pytestmark = [*MARKS, pytest.mark.slow]


@pytest.fixture(scope="module")
def commands(tmp_path_factory):
    """The commands that run the release's binary: with the libraries that it was compiled against, and with today's."""
    source = previous_csharp(tmp_path_factory)
    old = Path(built_ledgers(source / PROJECT.relative_to(ROOT), source / "build")[-1])
    new = shutil.copytree(old.parent, tmp_path_factory.mktemp("upgraded") / "bin")
    today = Path(built_ledgers(PROJECT, shared(tmp_path_factory))[-1])
    for library in ("ZmqAgents.dll", "ZmqAgents.Hosting.dll"):
        shutil.copy(today.with_name(library), new)
    return {"old": ["dotnet", str(old)], "new": ["dotnet", str(new / old.name)]}


@pytest.fixture
async def site(tmp_path_factory, tmp_path):
    async with new_site(tmp_path_factory, tmp_path) as made:
        made.network["cluster_key"] = make_key()  # the previous release has no user key
        await made.start_caller(state=None)  # so that only the sidecars write to the store
        yield made


@pytest.fixture
def start(site, commands, previous):
    sources = {"old": previous, "new": ROOT}

    async def start_both(libraries, sidecar):
        site.command = commands[libraries]
        programs = await asyncio.gather(site.sharp(), site.python("sidecar", source=sources[sidecar]))
        await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
        return programs

    return start_both


@pytest.mark.parametrize(("libraries", "sidecar"), [("old", "new"), ("new", "old")])
async def test_libraries_of_one_release_work_with_the_sidecar_of_the_other(site, start, libraries, sidecar):
    sharp, _ = await start(libraries, sidecar)
    assert [await sharp.ask("send once", verb="post", text="a", id="order-1") for _ in range(2)] == ["1", "1"]
    await site.reads("a", key="ann-copy")
    await sharp.ask("submit", verb="fail once", text="b", id="job-1", attempts=2)
    assert await sharp.ask("result", id="job-1") == "2"
    assert await site.ask("call", "ledger/ann", key="bob") == "a,b"
    failure = await sharp.ask("send", verb="fail", text="own")
    assert failure.startswith("RemoteException: System.InvalidOperationException ")
    await sharp.ask("remind", verb="hang", text="reminded", id="often")
    assert (await sharp.report("hangs"))["value"] == "reminded"


async def test_plain_agent_goes_on_if_only_the_previous_release_could_take_its_failed_event(site, previous):
    sharp, _ = await asyncio.gather(site.sharp("routed"), site.python("sidecar", source=previous))
    await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
    await site.caller.wait_for_agents("zmqagents.sidecar", timeout_s=DEADLINE_S)
    await site.caller.publish_message(Act("fail once", "a"), TopicId("acts", "ann"), durable=True)
    await sharp.log("is dropped, since no process with the store has taken it back")
    assert await site.ask("read") == "a"
