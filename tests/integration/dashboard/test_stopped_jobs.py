"""The dashboard, ``doctor`` and ``inspect`` beside a job that has stopped because its replay differs."""

import asyncio
import subprocess

import pytest
from playwright.async_api import expect

from tests.integration.dashboard import test_live_cluster as live
from tests.support.accessibility import contrast_violations
from tests.support.clusters import within
from tests.support.internals import limit_scheduler
from tests.support.processes import FORKED, ROOT
from tests.support.stopped_jobs import stopped_order
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import step, wait_for_signal

pytestmark = [pytest.mark.integration, pytest.mark.slow]

address, page = live.address, live.page


@pytest.fixture
def options():
    return ["--allow-actions", "--state", "sqlite://{folder}/shop.db"]


@pytest.fixture
async def host(cluster, tmp_path, monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)
    expect.set_options(timeout=live.SHOWN_MS)
    return await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")


@pytest.mark.parametrize(
    ("title", "explanation", "result"),
    [("Keep stored results", "although their arguments differ", "10"), ("Run changed steps", "happen twice", "11")],
)
async def test_alert_leads_to_the_decision(host, page, title, explanation, result):
    job = await stopped_order(host)
    difference = (await job.status()).difference
    await expect(page.get_by_role("status")).to_contain_text(f"actor/1 o: {difference}. Deploy code that matches")
    await page.get_by_role("link", name="1 blocked job").click()
    await expect(page.locator(".difference .warning")).to_have_text(difference)
    assert await contrast_violations(page) == []
    await page.get_by_role("button", name=title).click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text(explanation)
    await dialog.get_by_role("button", name=title).click()
    await reach(job, "succeeded")
    assert await job.result() == result
    await expect(page.locator(".difference")).to_have_count(0)


async def test_retry_that_discards_a_refund_needs_a_tick(host, page):
    async def refunding(_):
        await step("charge", int)
        await wait_for_signal("go")
        raise LookupError(await step("refund", int))

    job = await host.submit(script(refunding), ACTOR)
    await job.signal("go")
    await reach(job, "failed")
    await page.get_by_role("link", name="Runs", exact=True).click()
    await page.get_by_role("button", name="Retry").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("It would keep step 'charge', but discard step 'refund'")
    await dialog.get_by_label("Retry it all the same").check()
    await dialog.get_by_role("button", name="Retry").click()
    await reach(job, "waiting")


@pytest.mark.parametrize(
    "arguments", [["doctor", "--frameworks", "none"], ["inspect", "actor/1"]], ids=["doctor", "inspect"]
)
async def test_command_names_the_step_and_the_ways_on(cluster, host, arguments):
    difference = (await (await stopped_order(host)).status()).difference
    command = [FORKED, "-m", "zmqagents.cli", *arguments, "--cluster", cluster.name, "--listen", "loopback"]
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=subprocess.PIPE)
    output = (await within(process.communicate()))[0].decode()
    assert difference in output
    assert "zmqagents jobs resume --changed keep" in output
