"""The dashboard, and the reads that it shares with ``inspect``, while workers are blocked or gone."""

import re
import signal

import pytest
from playwright.async_api import expect

from tests.integration.dashboard import test_live_cluster as live
from tests.integration.runtime.inspection.test_inspection import inspector_of
from tests.support.clusters import endpoint_of, eventually, within
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, Soloist
from zmqagents.admin import inspection
from zmqagents.errors import StoreError
from zmqagents.runtime.inspection.reports import ListRequest

pytestmark = [pytest.mark.integration, pytest.mark.slow]

address, options, page = live.address, live.options, live.page


@pytest.fixture
def url(tmp_path):
    return f"sqlite://{tmp_path}/shop.db"


@pytest.fixture
async def host(cluster, url):
    host = await cluster.host(Actor, state=url, discovery="mdns", instance_id="worker-2")
    await host.submit("later", ACTOR, job_id="o-17", in_s=3_600)
    return host


@pytest.fixture
async def other_url(cluster, tmp_path):
    """An empty store that is not the workers'."""
    url = f"sqlite://{tmp_path}/other.db"
    await (await cluster.host(Actor, state=url)).stop()
    return url


@pytest.fixture
async def worker(cluster, launch, host, url, monkeypatch):
    """A process that is asked before the host. Nobody gives up on it while it is frozen."""
    monkeypatch.setattr(inspection, "STORE_TIMEOUT_S", 3_600)
    monkeypatch.setattr(inspection, "LIVE_TIMEOUT_S", 0.1)
    monkeypatch.setattr(inspection, "HEDGE_S", 0.1)
    settings = {"cluster": cluster.name, "listen": "loopback", "seeds": [endpoint_of(host)], "state": url}
    worker = await launch("research", role="store", instance_id="worker-1", **settings)
    await worker.report("started")
    await eventually(lambda: any("memory" in peer.agent_types for peer in host.peers()))
    yield worker
    worker.kill()


async def runs(inspector):
    return [run.id for run in (await inspector.list_page(ListRequest("runs"))).listing.messages]


async def sees(inspector, *names):
    peers = inspector._runtime.peers
    await eventually(lambda: sorted(peer.instance_id for peer in peers() if peer.agent_types) == [*names])


@pytest.mark.parametrize("reader", ["another host", "the own store"])
async def test_frozen_host_holds_up_no_read(cluster, host, worker, url, reader):
    async with inspector_of(cluster, url if reader == "the own store" else f"{url}.missing") as inspector:
        await sees(inspector, "worker-1", "worker-2")
        if reader == "the own store":
            await host.stop()
            await sees(inspector, "worker-1")
        worker.signal(signal.SIGSTOP)
        assert await within(runs(inspector)) == ["o-17"]
        assert (await within(inspector.view("memory/1"))).stored is not None
        assert (await within(inspector.view(str(ACTOR), "o-17"))).job is not None
        await sees(inspector, "worker-1", *(["worker-2"] if reader == "another host" else []))


async def test_another_store_does_not_stand_in_for_the_workers(cluster, other_url, host):
    async with inspector_of(cluster, other_url) as inspector:
        await sees(inspector, "worker-2")
        assert await runs(inspector) == ["o-17"]
        await host.stop()
        with pytest.raises(StoreError, match=r"other\.db is not the workers' store"):
            await within(runs(inspector))


async def test_only_running_workers_can_say_that_there_is_no_store(cluster, url):
    host = await cluster.host(Soloist, state=None, instance_id="worker-1")
    async with inspector_of(cluster, url) as inspector:
        await sees(inspector, "worker-1")
        assert (await inspector.summary()).summary is None
        assert (await inspector.view("soloist/1")).store_error is None
        await host.stop()
        await sees(inspector)
        with pytest.raises(StoreError, match="no worker is running"):
            await inspector.summary()


async def test_every_view_says_that_it_cannot_tell_once_the_workers_are_down(cluster, host, page, address):
    expect.set_options(timeout=live.SHOWN_MS)
    await page.get_by_label("Find agent").fill("o-17")
    await expect(page.get_by_role("status")).to_have_text("Nothing needs attention.")
    await expect(page.locator("table.processes")).to_contain_text("worker-2")
    await page.keyboard.press("Enter")
    await expect(page.locator("dl")).to_contain_text("queued")
    await page.get_by_role("link", name="Dead letters").click()
    await expect(page.locator(".empty")).to_have_text("No dead letters.")
    await host.stop()
    denial = re.compile(r"Nothing needs|no store|No dead letters|No runs|has no job|None\.")
    for fragment in ("list=dead", "", "list=runs", "agent=actor", "agent=actor/1", "agent=actor/1&job=o-17", "find=o"):
        await page.goto(f"{address}#{fragment}")
        await expect(page.locator("body")).to_contain_text(re.compile(r"Can't tell.*no worker is running"))
        await expect(page.locator("body")).not_to_contain_text(denial)
        await expect(page.locator(".live")).not_to_have_text("live")
