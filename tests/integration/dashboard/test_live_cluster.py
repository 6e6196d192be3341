"""The dashboard in a real browser, beside a cluster in which things go wrong."""

from __future__ import annotations

import asyncio
import re
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from autogen_core import AgentId
from msgspec.structs import replace
from playwright.async_api import Page, Request, async_playwright, expect

from tests.integration.conversations.functions.clerks import Clerk
from tests.support import phases
from tests.support.accessibility import contrast_violations
from tests.support.analysts import Analyst, Ask
from tests.support.browsers import launch_chromium
from tests.support.clusters import Cluster, within
from tests.support.effort import soak
from tests.support.internals import limit_scheduler
from tests.support.processes import DEADLINE_S, FORKED, ROOT, Launch, Program
from tests.unit.runtime.durable.steps.scripts import ACTOR, Actor, reach, script
from zmqagents import step, wait_for_signal
from zmqagents.conversations import recorded
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.message import NEVER_MS, DurableMessage, Kind
from zmqagents.runtime.runtime import internals_of

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHOWN_MS = 60_000  # on a busy machine


@pytest.fixture
def options() -> list[str]:
    return []


@pytest.fixture
async def address(cluster: Cluster, options: list[str], tmp_path: Path) -> AsyncIterator[str]:
    """Of a dashboard of the cluster, with its token."""
    options = [option.format(folder=tmp_path) for option in options]
    command = [FORKED, "-m", "zmqagents.cli", "dashboard", "--cluster", cluster.name, "--listen", "loopback"]
    process = await asyncio.create_subprocess_exec(*command, *options, cwd=ROOT, stdout=subprocess.PIPE)
    assert process.stdout is not None
    try:
        yield (await asyncio.wait_for(process.stdout.readline(), DEADLINE_S)).decode().strip()
    finally:
        process.terminate()
        assert await asyncio.wait_for(process.wait(), DEADLINE_S) == 143


@pytest.fixture
async def page(address: str) -> AsyncIterator[Page]:
    """The page in a browser. Fails if its scripts raise anything."""
    errors: list[str] = []
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page(viewport={"width": 1600, "height": 1500})
        page.on("pageerror", lambda error: errors.append(str(error)))
        await page.goto(address)
        yield page
        await browser.close()
    assert errors == []


async def research(launch: Launch, cluster: Cluster, *roles: str) -> dict[str, Program]:
    """A process for each role; the edge asks five questions a second."""
    started = {
        role: await launch(
            "research",
            role=role.partition("-")[0],
            cluster=cluster.name,
            instance_id=role,
            listen="loopback",
            a_second=5 if role == "edge" else 0,
        )
        for role in roles
    }
    await asyncio.gather(*(program.report("started") for program in started.values()))
    return started


async def test_page_reports_problems(cluster: Cluster, launch: Launch, page: Page) -> None:
    await expect(page.get_by_text("No processes in cluster")).to_be_visible(timeout=SHOWN_MS)
    programs = await research(launch, cluster, "edge", "brain", "field-1", "field-2", "store")
    for agent_type in ("gateway", "planner", "researcher", "browser", "memory", "ledger"):
        await expect(page.locator(f"svg.graph .name:text-is('{agent_type}')")).to_be_visible(timeout=SHOWN_MS)

    for field in ("field-1", "field-2"):
        await programs[field].tell("fail", type="browser", part=0.5)
    told = page.get_by_role("status")
    await expect(told).to_contain_text("browser fails", timeout=SHOWN_MS)
    await expect(told).to_contain_text("TimeoutError")
    await expect(page.locator("table.calls .hot").first).to_have_text("TimeoutError", timeout=SHOWN_MS)
    assert await contrast_violations(page) == []

    await programs["store"].tell("block", ms=8_000)
    await expect(told).to_contain_text("store is blocked", timeout=SHOWN_MS)

    programs["field-2"].kill()
    await expect(told).to_contain_text("field-2 left the cluster", timeout=SHOWN_MS)
    await expect(page.locator("table.processes")).not_to_contain_text("field-2")


async def test_page_finds_an_agent_without_creating_it(cluster: Cluster, launch: Launch, page: Page) -> None:
    await research(launch, cluster, "edge", "brain", "field", "store")
    await expect(page.locator("svg.graph .name:text-is('gateway')")).to_be_visible(timeout=SHOWN_MS)
    for agent, answer in (
        ("gateway/eu", "gateway/eu is active on edge"),
        ("gateway/us", "gateway/us is not active"),
        ("gateway/us", "gateway/us is not active"),
        ("nobody", "no process hosts agents of type nobody"),
    ):
        await page.get_by_label("Find agent").fill(agent)
        await page.keyboard.press("Enter")
        await expect(page.locator("output")).to_contain_text(answer, timeout=SHOWN_MS)


@pytest.mark.parametrize("options", [[], *soak(["--show-payloads"])], ids=["hidden", "shown"])
async def test_search_and_lists_lead_to_an_agent_and_its_job(cluster, page, options, tmp_path):
    Analyst.gate = asyncio.Event()
    host = await cluster.host(Analyst, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")
    await host.submit(Ask("<b>salary</b>", via="gather"), AgentId("analyst", "a&n #1"), job_id="r 17")
    expect.set_options(timeout=SHOWN_MS)
    await page.locator(".types").get_by_role("link", name="analyst").click()
    await page.locator(".messages").get_by_role("link", name="analyst/a&n #1").click()
    await expect(page.locator(".awaiting")).to_have_text("await self.gate.wait()")
    await page.locator(".messages").get_by_role("link", name="r 17").click()
    await expect(page.locator("dl")).to_contain_text("running")
    await expect(page.locator(".details")).to_contain_text("<b>salary</b>" if options else "--show-payloads")
    assert ("salary" in await page.content()) == bool(options)

    Analyst.gate.set()
    await expect(page.locator("dl")).to_contain_text("succeeded")
    await page.get_by_role("link", name="Cluster", exact=True).click()
    await expect(page.locator("table.processes")).to_be_visible()
    await page.get_by_label("Find agent").fill('"analyst/a&n #1" r 17')
    await page.keyboard.press("Enter")
    await expect(page.locator("dl")).to_contain_text("succeeded")


@pytest.mark.parametrize("options", [["--allow-actions", "--state", "sqlite://{folder}/shop.db"]], ids=["actions"])
async def test_operator_deals_with_what_was_stored_before_the_page_opened(cluster, page, tmp_path, monkeypatch):
    markup = "<img src=x onerror=alert(1)>"
    limit_scheduler(monkeypatch, sweep_s=0.05)
    host = await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")
    outages = [ConnectionError(markup)]

    async def charge():
        if outages:
            raise outages.pop()

    @script
    async def pay(agent):
        await step("charge", charge)
        return await wait_for_signal("shipped"), await wait_for_signal("refund", approvers="managers", arguments=markup)

    @script
    async def hang(agent):
        await step("print labels", asyncio.Event().wait)

    async def act(button, title, **fields):
        await page.get_by_role("button", name=button, exact=True).click()
        for name, text in fields.items():
            await page.locator(f"dialog [name={name}]").fill(text)
        await page.get_by_role("dialog").get_by_role("button", name=title).click()

    job = await host.submit(f"{pay} {markup}", ACTOR, job_id=markup, user="ann")
    hung = await host.submit(hang, AgentId("actor", "2"), job_id="hung")
    await host.remind(ACTOR, hang, name="hourly", in_s=600, every_s=3_600)
    await reach(job, "failed")
    expect.set_options(timeout=SHOWN_MS)
    await page.reload()
    await page.get_by_role("status").get_by_role("link", name="1 failed run:").click()
    await page.get_by_role("link", name=markup).click()
    await expect(page.locator(".cause")).to_contain_text(f"ConnectionError: {markup}\nin step charge")
    await expect(page.locator(".history .step")).to_contain_text("failed")
    assert await page.locator("main img").count() == 0
    assert await contrast_violations(page) == []

    await act("Resume", "Resume job")
    await expect(page.locator("dl")).to_contain_text("signal 'shipped'")
    await act("Signal", "Send signal", value=str(2**63 - 1))
    await page.set_viewport_size({"width": 390, "height": 800})
    await page.get_by_role("link", name="Approvals").click()
    await expect(page.locator(".request pre")).to_contain_text(markup)
    await act("Approve", "Approve request", user="ann")
    await expect(page.get_by_role("dialog")).to_contain_text("'ann' has made this request")
    assert await contrast_violations(page) == []
    await page.keyboard.press("Escape")
    await act("Approve", "Approve request", user="bob")
    assert await within(job.result()) == repr((2**63 - 1, True))

    await page.get_by_role("link", name="Schedules").click()
    await expect(page.locator("tbody")).to_contain_text("every 60 min")
    await page.get_by_role("link", name="Runs").click()
    await expect(page.locator("tbody tr")).to_have_count(2)
    assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    assert await contrast_violations(page) == []
    await page.get_by_label("Contains").fill("HUNG")
    await page.keyboard.press("Enter")
    await expect(page.locator("tbody tr")).to_have_count(1)
    await page.get_by_role("link", name="hung").click()
    await expect(page.locator(".history .step")).to_contain_text(re.compile(r"print labels\s*running"))
    await act("Cancel", "Cancel job")
    await reach(hung, "cancelled")

    await page.get_by_role("link", name="Schedules").click()
    await act("Cancel", "Cancel reminder")
    await expect(page.locator(".empty")).to_have_text("No schedules.")
    assert await host.reminders(ACTOR) == []

    records = internals_of(host).records()
    stuck = DurableMessage(Kind.JOB, "absent/1", "stuck", "Renamed", 1, 0, body=b"")
    await records.put(phases.after(stuck, t.NoCapableHost(None, NEVER_MS), now_ms=records.clock.now_ms()))
    await records.put(phases.after(replace(stuck, id="dead"), t.GivenUp("unreadable"), now_ms=records.clock.now_ms()))
    await page.get_by_role("link", name="Cluster", exact=True).click()
    await expect(page.get_by_role("status")).to_contain_text(re.compile("1 blocked message:.*handles 'Renamed'"))
    await page.get_by_role("link", name="1 dead letter:").click()
    await act("Delete", "Delete job")
    await expect(page.locator(".empty")).to_have_text("No dead letters.")


@pytest.mark.parametrize("options", [["--allow-actions", "--state", "sqlite://{folder}/shop.db"]], ids=["actions"])
async def test_job_shows_its_warning_and_what_a_retry_repeats(cluster, page, tmp_path):
    @script
    async def beating(_):
        async with asyncio.TaskGroup() as group:
            heartbeat = group.create_task(asyncio.sleep(3_600))
            await wait_for_signal("go")
            heartbeat.cancel()
        raise LookupError(await step("charge", int))

    host = await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")
    job = await host.submit(beating, ACTOR, job_id="o-17")
    await reach(job, "waiting")
    await job.signal("go")
    [warning] = (await reach(job, "failed")).warnings
    expect.set_options(timeout=SHOWN_MS)
    await page.get_by_role("link", name="Runs", exact=True).click()
    await expect(page.locator("tbody")).to_contain_text("failed 1 warning")
    await page.get_by_role("button", name="Retry").click()
    await expect(page.get_by_role("dialog")).to_contain_text("has finished: step 'charge'. Resume continues")
    await page.keyboard.press("Escape")
    await page.get_by_role("link", name="o-17").click()
    await expect(page.locator(".warning")).to_have_text(warning)
    assert await contrast_violations(page) == []


@pytest.mark.parametrize("options", [["--allow-actions", "--state", "sqlite://{folder}/shop.db"]], ids=["actions"])
async def test_step_in_the_timeline_lists_what_a_redo_repeats_and_then_redoes_it(cluster, page, tmp_path, monkeypatch):
    @script
    async def summarizing(_):
        await step("charge", done.append, "charge")
        await step("summarize", step, "model", done.append, "summarize")
        await wait_for_signal("review")
        await step("mail", done.append, "mail")

    done = []
    limit_scheduler(monkeypatch, sweep_s=0.05)
    host = await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")
    job = await host.submit(summarizing, ACTOR, job_id="o-17")
    await job.signal("review")
    await within(job.result())
    expect.set_options(timeout=SHOWN_MS)
    await page.get_by_role("link", name="Runs", exact=True).click()
    await page.get_by_role("link", name="o-17").click()
    await page.get_by_role("button", name="Redo from summarize").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_role("listitem")).to_have_text(["step 'summarize'", "wait 'review'", "step 'mail'"])
    await expect(dialog).to_contain_text("It has succeeded")
    assert await contrast_violations(page) == []
    await dialog.get_by_label("Redo it all the same").check()
    await dialog.get_by_role("button", name="Redo job").click()
    await reach(job, "waiting")
    assert done == ["charge", "summarize", "mail", "summarize"]


@pytest.mark.parametrize("options", [["--allow-actions", "--state", "sqlite://{folder}/shop.db"]], ids=["actions"])
async def test_recorded_call_encloses_its_steps_and_each_can_be_redone(cluster, page, tmp_path):
    @script
    async def mailing(_):
        await recorded("send", Clerk().run, "mail")

    host = await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")
    await within((await host.submit(mailing, ACTOR, job_id="o-17")).result())
    expect.set_options(timeout=SHOWN_MS)
    await page.get_by_role("link", name="Runs", exact=True).click()
    await page.get_by_role("link", name="o-17").click()
    await page.get_by_role("button", name="Expand all").click()
    await expect(page.locator(".recorded b")).to_have_text(["send", "model", "tool mail", "model #2"])
    await expect(page.get_by_role("button", name="Redo from send")).to_have_count(4)
    await page.get_by_role("button", name="Redo from send: model #2").click()
    await expect(page.get_by_role("dialog").get_by_role("listitem")).to_have_text(["step 'send: model #2'"])


async def test_hidden_page_stops_polling_until_it_is_visible_again(page: Page) -> None:
    async def show(*, hidden: bool) -> None:
        await page.evaluate(
            """(hidden) => {
                Object.defineProperty(document, "hidden", { value: hidden, configurable: true });
                document.dispatchEvent(new Event("visibilitychange"));
            }""",
            hidden,
        )

    def is_look(request: Request) -> bool:
        return "/looks?" in request.url

    await expect(page.get_by_text("No processes in cluster")).to_be_visible(timeout=SHOWN_MS)
    await page.clock.install()
    await show(hidden=True)
    async with page.expect_event("requestfailed", is_look, timeout=SHOWN_MS):
        await page.clock.fast_forward("05:01")
    async with page.expect_response(lambda response: is_look(response.request), timeout=SHOWN_MS) as looks:
        await show(hidden=False)
    assert await (await looks.value).header_values("cache-control") == ["no-store, no-transform"]
