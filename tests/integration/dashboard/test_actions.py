"""The dashboard's dialogs in a real browser: they do what was shown, once, and say what has happened."""

import asyncio
import socket
import time
from collections import Counter
from contextlib import asynccontextmanager, suppress

import pytest
from playwright.async_api import async_playwright, expect

from tests.support.accessibility import contrast_violations
from tests.support.browsers import launch_chromium
from tests.support.clusters import endpoint_of, eventually, within
from tests.support.internals import limit_scheduler
from tests.unit.dashboard import test_server as served
from tests.unit.runtime.durable.steps.scripts import ACTOR, reach, script
from zmqagents import step, wait_for_signal
from zmqagents.admin.inspection import InspectingRuntime
from zmqagents.cli.store import StoreTarget
from zmqagents.dashboard.server import LOOPBACK, Dashboard, serve

pytestmark = pytest.mark.integration

url, host, log = served.url, served.host, served.log
runs = Counter()


@pytest.fixture(autouse=True)
def _quick_hosts(monkeypatch):
    limit_scheduler(monkeypatch, sweep_s=0.05)
    runs.clear()


@asynccontextmanager
async def serving(dashboard):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        task = asyncio.create_task(serve(dashboard, listener))
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/?token=secret"
        finally:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


@pytest.fixture
async def visit(host, url, log):
    """Opens a view of a dashboard that allows actions, and shows no payloads."""
    expect.set_options(timeout=30_000)  # on a busy machine
    errors = []
    settings = {"cluster": host.config.cluster, "discovery": "none", "listen": "loopback", "guest": True}
    async with InspectingRuntime(seeds=[endpoint_of(host)], **settings) as runtime:
        await eventually(lambda: any(peer.agent_types for peer in runtime.peers()))
        opener = StoreTarget(url, None).opened
        dashboard = Dashboard(runtime, opener, hosts=LOOPBACK, token="secret", log=log.append, allow_actions=True)
        async with (
            serving(dashboard) as address,
            async_playwright() as playwright,
            await launch_chromium(playwright) as browser,
        ):
            page = await browser.new_page(viewport={"width": 1280, "height": 800})
            page.on("pageerror", lambda error: errors.append(str(error)))
            await page.clock.install()

            async def visited(view):
                await page.goto(f"{address}#{view}")
                return page

            yield visited
    assert errors == []


@script
async def charging(_):
    await step("charge", runs.update, ["charge"])
    runs["attempt"] += 1
    raise LookupError


@script
async def refunding(_):
    return await wait_for_signal("refund", approvers="managers", text="Refund it?")


async def failed_job(host):
    job = await host.submit(charging, ACTOR, job_id="o")
    await reach(job, "failed")
    return job


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


async def centre_of(locator):
    box = await locator.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


async def stop_time(page):
    await page.clock.pause_at(max(time.time(), await page.evaluate("Date.now() / 1000")) + 60)


async def hold_previews(page):
    """Delay what a dialog loads, until the returned event is set."""
    released = asyncio.Event()

    async def hold(route):
        await released.wait()
        await route.continue_()

    await page.route(lambda address: "/actions" in address or "/inspect" in address, hold)
    return released


async def confirm(page, name, **fields):
    for field, text in fields.items():
        await page.locator(f"dialog [name={field}]").fill(text)
    await button(page.get_by_role("dialog"), name).click()


async def test_second_click_opens_no_second_dialog_while_the_preview_loads(host, visit):
    await failed_job(host)
    page = await visit("agent=actor/1&job=o")
    redo = await centre_of(button(page, "Redo from charge"))
    for is_double_click in (False, True):
        released = await hold_previews(page)
        if is_double_click:
            await page.mouse.dblclick(*redo)
        else:  # as a touch screen may report a double tap
            await page.mouse.click(*redo, delay=100)
            await page.mouse.click(*redo)
        released.set()
        await expect(button(page, "Redo job").first).to_be_enabled()
        assert await page.locator("dialog").count() == 1
        await page.keyboard.press("Escape")
    assert runs["charge"] == 1


async def test_second_click_does_nothing_in_the_dialog_that_the_first_has_opened(host, visit, log):
    await failed_job(host)
    await reach(await host.submit(refunding, ACTOR, job_id="r"), "waiting")
    for job, opener, title in [("r", "Cancel", "Cancel job"), ("o", "Redo from charge", "Redo job")]:
        page = await visit(f"agent=actor/1&job={job}")
        await expect(button(page, opener)).to_be_visible()
        await stop_time(page)
        await button(page, opener).click()
        await expect(page.locator("dialog :is(.repeats, .check)")).to_be_visible()
        await page.clock.run_for(100)
        for control in await page.locator("dialog :is(input, button)").all():
            await page.mouse.click(*await centre_of(control))
        assert await button(page, title).is_disabled()
        assert (await page.locator("dialog :checked").count(), log) == (0, [])
        await page.clock.resume()
        await confirm(page, title)
        await expect(page.locator("dialog")).to_have_count(0)
        log.clear()
    await eventually(lambda: runs["charge"] == 2)


async def test_retry_is_not_confirmable_until_it_says_what_runs_again(host, visit):
    await failed_job(host)
    page = await visit("list=runs")
    released = await hold_previews(page)
    await button(page, "Retry").click()
    await page.clock.run_for(1_000)
    assert await button(page, "Retry job").is_disabled()
    released.set()
    await confirm(page, "Retry job")
    await eventually(lambda: runs["attempt"] == 2)


async def test_retry_is_refused_after_somebody_elses(host, visit):
    job = await failed_job(host)
    page = await visit("list=runs")
    await button(page, "Retry").click()
    await expect(button(page, "Retry job")).to_be_enabled()
    await job.retry()
    await reach(job, "failed")
    await confirm(page, "Retry job")
    await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("has changed since it was shown")
    assert runs["attempt"] == 2
    assert await contrast_violations(page) == []


async def test_notice_log_and_timeline_say_who_has_approved_or_rejected(host, visit, log):
    for title, done in [("Approve", "approved"), ("Reject", "rejected")]:
        job = await host.submit(refunding, ACTOR, job_id=title)
        await reach(job, "waiting")
        page = await visit("list=approvals")
        await button(page, title).click()
        await confirm(page, f"{title} request", user="bob")
        await expect(page.locator(".notice")).to_have_text(f"{done.capitalize()} by 'bob'.")
        assert log[-1].endswith(f": {done} by 'bob'")
        await within(job.result())
        await visit(f"agent=actor/1&job={title}")
        await expect(page.locator(".history .signal")).to_contain_text(f"{done} by bob")


async def test_notice_says_that_no_worker_is_there(host, visit):
    await failed_job(host)
    await host.stop()
    page = await visit("list=runs")
    await expect(page.locator("header")).to_contain_text("0 processes")
    await button(page, "Retry").click()
    await confirm(page, "Retry job")
    await expect(page.locator(".notice")).to_have_text(
        "Retried job 'o' of 'actor/1'; no process hosts actor now, so the job waits for one."
    )


async def test_approver_sees_no_message_and_is_asked_plainly_for_a_name(host, visit):
    await reach(await host.submit(f"{refunding} of 9,000 euros", ACTOR), "waiting")
    page = await visit("list=approvals")
    await button(page, "Approve").click()
    await confirm(page, "Approve request", user="  ")
    await expect(page.get_by_role("dialog").get_by_role("alert")).to_have_text("Enter your name.")
    assert "9,000" not in await page.content()
    await expect(page.locator(".request")).to_contain_text("The job's message is hidden")
