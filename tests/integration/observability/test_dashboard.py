"""The dashboard in a real browser, beside a cluster in which things go wrong."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator

import pytest
from autogen_core import AgentId
from playwright.async_api import Page, Request, async_playwright, expect

from tests.effort import soak
from tests.integration.analysts import Analyst, Ask
from tests.integration.clusters import Cluster
from tests.integration.processes import DEADLINE_S, ROOT, Launch, Program
from tests.requirements import require_tool

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHOWN_MS = 60_000  # on a busy machine


@pytest.fixture
def options() -> list[str]:
    return []


@pytest.fixture
async def address(cluster: Cluster, options: list[str]) -> AsyncIterator[str]:
    """Of a dashboard of the cluster, with its token."""
    command = [sys.executable, "-m", "zmqagents.cli", "dashboard", "--cluster", cluster.name, "--listen", "loopback"]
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
    chromium = require_tool("chromium")
    errors: list[str] = []
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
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
    await page.get_by_role("link", name="Cluster").click()
    await expect(page.locator("table.processes")).to_be_visible()
    await page.get_by_label("Find agent").fill('"analyst/a&n #1" r 17')
    await page.keyboard.press("Enter")
    await expect(page.locator("dl")).to_contain_text("succeeded")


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
    async with page.expect_request(is_look, timeout=SHOWN_MS):
        await show(hidden=False)
