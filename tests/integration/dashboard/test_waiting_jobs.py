"""What the dashboard and the command line show of jobs that only wait."""

import asyncio
import json
import re
import subprocess

import pytest
from autogen_core import AgentId
from playwright.async_api import expect

from tests.integration.dashboard import test_live_cluster as live
from tests.support.clusters import within
from tests.support.processes import FORKED, ROOT
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import wait_for_job, wait_for_signal

pytestmark = [pytest.mark.integration, pytest.mark.slow]

address, page = live.address, live.page


@pytest.fixture
def options():
    return []


@pytest.fixture
async def host(cluster, tmp_path):
    expect.set_options(timeout=live.SHOWN_MS)
    return await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")


async def printed(*arguments):
    command = [FORKED, "-m", "zmqagents.cli", *arguments]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    return (await within(process.communicate()))[0].decode()


async def child(_):
    await wait_for_signal("go")


async def patient(agent):
    await wait_for_job(await agent.runtime.submit(script(child), AgentId("actor", "2")))


async def impatient(agent):
    await wait_for_job(await agent.runtime.submit(script(child), AgentId("actor", "2")), timeout_s=10 * 86_400)


async def test_waiting_job_is_not_shown_as_cancelled(host, page):
    await expect(page.locator("table.types")).to_contain_text("actor")
    await host.submit(script(child), ACTOR)
    await expect(page.locator("table.calls td").last).to_have_text(re.compile("suspended|cancelled|ok"))
    assert await page.locator("table.calls td").last.inner_text() == "suspended"
    headings = await page.locator("table.types th").all_text_contents()
    assert await page.locator("table.types td").nth(headings.index("cancelled")).inner_text() == "0"


async def test_parent_shows_only_the_deadline_that_it_has_set(cluster, host, page, tmp_path):
    for parent in (patient, impatient):
        await reach(await host.submit(script(parent), ACTOR, job_id=parent.__name__), "waiting")
    await page.get_by_role("link", name="Runs", exact=True).click()
    for name, ending in (("patient", "of actor/2$"), ("impatient", r"of actor/2, ends in (9|10)(\.\d)? d")):
        note = page.locator("td.run", has=page.get_by_title(name, exact=True)).locator(".note")
        await expect(note).to_contain_text("waits for job")
        assert re.search(ending, await note.inner_text())
    await page.get_by_title("patient", exact=True).click()
    await expect(page.locator("dl")).to_contain_text("Waits for")
    assert "Wait ends" not in await page.locator("dl").inner_text()

    inspected = await printed("inspect", "actor/1", "--cluster", cluster.name, "--listen", "loopback")
    assert (inspected.count("waits for job"), inspected.count(" until ")) == (2, 1)
    listed = json.loads(await printed("jobs", "list", "actor/1", "--json", "--state", f"sqlite://{tmp_path}/shop.db"))
    assert {job["id"]: job["due"] is not None for job in listed["jobs"]} == {"patient": False, "impatient": True}
