"""Lists in a real browser: what has the focus, what a click hits, and what the fields and the address say."""

import json
import re
from urllib.parse import parse_qs, urlsplit

import msgspec
import pytest
import pytest_asyncio
from msgspec.structs import replace
from playwright.async_api import expect

from tests.integration.dashboard import test_page as canned
from tests.integration.dashboard.test_page import ADDRESS, BEGAN_MS, calls, sample, stats
from zmqagents.dashboard.feed import ProcessSample
from zmqagents.dashboard.server import STATIC
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.inspection.reports import (
    Cursor,
    Inspection,
    Listing,
    RequestSummary,
    StoredReport,
    StoreSummary,
    TokenUsage,
)
from zmqagents.runtime.inspection.stored import summary_of
from zmqagents.runtime.telemetry.stats import Backlog, Queue, Run, Runs

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

browser = canned.browser

STUBS = """
    window.EventSource = class { constructor() { window.stream = this; } close() {} };
    window.loading = 0;
    const send = fetch;
    window.fetch = async (...request) => {
        loading++;
        const body = await send(...request).then((response) => response.json()).finally(() => loading--);
        return { ok: true, json: () => body };
    };
"""


def job(job_id, agent="shop/1", **fields):
    message = summary_of(DurableMessage(Kind.JOB, agent, job_id, "Order", 1_000 * BEGAN_MS, BEGAN_MS))
    return replace(message, **{"state": "failed", "last_error": "OSError: busy", **fields})


class Served:
    """Stands for the server. The test moves the page's clock, and sends each sample."""

    def __init__(self, page):
        self.page = page
        self.jobs = []
        self.hosts = []
        self.page_size = 50
        self.hanging = set()
        self.held = []
        self.second = 0

    async def open(self, fragment=""):
        await self.page.goto(f"{ADDRESS}#{fragment}")
        await self.send()

    async def send(self, *reported):
        self.second += 1
        sent = replace(sample(self.second, *(reported or [stats(self.second, [])])), allows_actions=True)
        await self.page.evaluate("(data) => stream.onmessage({ data })", msgspec.json.encode(sent).decode())
        await self.page.clock.run_for(20)  # a frame
        if not self.hanging:  # a load that ended after the clock's next move would miss it
            await self.page.wait_for_function("loading === 0")

    async def after(self, seconds):
        await self.page.clock.fast_forward(1_000 * seconds)
        await self.send()

    async def release(self):
        self.hanging.clear()
        for route in self.held:
            await self.answer(route)
        await self.page.wait_for_function("loading === 0")

    async def answer(self, route):
        url = urlsplit(route.request.url)
        path = url.path.removeprefix("/")
        query = {name: value for name, [value] in parse_qs(url.query).items()}
        if path in self.hanging:
            self.held.append(route)
        elif path in ("summary", "list", "inspect"):
            await route.fulfill(json=msgspec.to_builtins(getattr(self, path)(query)))
        else:
            await route.fulfill(path=STATIC / (path.removeprefix("static/") or "index.html"))

    def summary(self, query):
        def first(jobs):
            return Listing(jobs[:1], count=len(jobs))

        failed, dead = ([one for one in self.jobs if one.dead == is_dead] for is_dead in (False, True))
        return Inspection(summary=StoreSummary(first(failed), first(dead), Listing(), {}, Listing(), Listing()))

    def list(self, query):
        found = [one for one in self.jobs if query.get("user") in (None, one.user)]
        after = json.loads(query["after"])
        start = 0 if after is None else int(after[0])
        end = start + self.page_size
        shown = [one for one in found[start:end] if query.get("text", query.get("id", "")) in one.id]
        following = Cursor(str(end)) if end < len(found) else None
        return Inspection(store="db", listing=Listing(shown, self.requests(shown), len(shown), next=following))

    def inspect(self, query):
        stored = StoredReport(messages=self.jobs)
        return {"agent": query["agent"], "location": "somewhere", "hosts": self.hosts, "stored": stored}

    def requests(self, jobs):
        return [
            RequestSummary(id=one.id, agent=one.agent, job=one.id, kind="approval", approvers="managers")
            for one in jobs
        ]


@pytest_asyncio.fixture(loop_scope="module")
async def served(browser):
    expect.set_options(timeout=60_000)  # on a busy machine
    errors = []
    async with await browser.new_page(viewport={"width": 1280, "height": 900}) as page:
        page.on("pageerror", lambda error: errors.append(str(error)))
        server = Served(page)
        await page.clock.install(time=BEGAN_MS / 1_000)
        await page.clock.pause_at(BEGAN_MS / 1_000 + 3_600)
        await page.add_init_script(STUBS)
        await page.route("**/*", server.answer)
        yield server
    assert errors == []


def ids(page):
    return page.locator("tbody .run p a")


# -- live ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fragment", "path", "shown"),
    [("", "summary", "1 failed run"), ("list=runs", "list", "o-1"), ("agent=shop/1", "inspect", "o-1")],
)
async def test_slow_read_is_called_stale_and_does_not_delay_the_next(served, fragment, path, shown):
    page = served.page
    await served.open(fragment)
    await expect(page.get_by_text(re.compile(r"Nothing needs attention|No runs|somewhere"))).to_be_visible()
    await expect(page.locator(".live")).to_have_text("live")
    served.hanging.add(path)
    async with page.expect_request(f"**/{path}?*"):
        await served.after(5)
    await served.after(9)
    await expect(page.locator(".live")).to_have_text("stale for 14 s")
    await expect(page.get_by_text("Nothing needs attention")).to_have_count(0)

    await served.release()
    await expect(page.locator(".live")).to_have_text("live")
    served.jobs = [job("o-1")]
    await served.after(5)
    await expect(page.get_by_text(shown)).to_be_visible()


async def test_stream_that_falls_silent_is_called_stale_and_opened_again(served):
    page = served.page
    await served.open()
    await expect(page.get_by_text("Nothing needs attention")).to_be_visible()
    await page.evaluate("stream.isFirst = true")
    await page.clock.fast_forward(7_000)
    await expect(page.locator(".live")).to_contain_text("stale for 7")
    await page.clock.fast_forward(7_000)
    assert await page.evaluate("stream.isFirst") is None
    await served.send()
    await expect(page.locator(".live")).to_have_text("live")


async def test_agent_of_a_silent_host_is_not_called_idle(served):
    served.hosts = [{"process": "worker-1", "live": None}]
    await served.open("agent=shop/1")
    await expect(served.page.get_by_text("Can't tell: a host did not respond.")).to_have_count(2)
    await expect(served.page.locator("main")).not_to_contain_text("0 handlers")


# -- focus and pointer ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("fragment", "control"),
    [
        ("list=runs", "button"),
        ("list=schedules", "button"),
        ("list=approvals", "button"),
        ("agent=shop/1", "a"),
    ],
)
async def test_focus_stays_on_its_job_when_rows_arrive_or_change_places(served, fragment, control):
    page = served.page
    rows = page.locator("tbody tr, .request")
    first, second, third = served.jobs = [job("o-1"), job("o-2"), job("o-3")]
    await served.open(fragment)
    await rows.first.locator(control).first.focus()
    for served.jobs in ([job("o-0"), first, second, third], [second, third, first]):
        await served.after(2)
        await expect(rows).to_have_count(len(served.jobs))
        await expect(rows.filter(has=page.locator(f"{control}:focus"))).to_contain_text("o-1")


async def test_focus_stays_on_its_job_when_its_button_goes(served):
    page = served.page
    served.jobs = [job("o-1")]
    await served.open("list=runs")
    await page.get_by_role("button", name="Retry").focus()
    served.jobs = [job("o-1", state="succeeded")]
    await served.after(2)
    await expect(page.locator("tbody a").first).to_be_focused()


async def test_focus_stays_on_its_alert(served):
    page = served.page
    served.jobs = [job("o-1")]
    await served.open()
    await page.get_by_role("link", name="1 failed run").focus()
    served.jobs += [job("o-2"), job("o-3", dead=True)]
    await served.after(5)
    await expect(page.get_by_role("link", name="2 failed runs")).to_be_focused()


@pytest.mark.parametrize("is_resting", [True, False], ids=["resting", "on its way"])
async def test_click_is_ignored_if_another_job_has_slid_under_it(served, is_resting):
    page = served.page
    served.jobs = [job("o-1")]
    await served.open("list=runs")
    box = await page.get_by_role("button", name="Resume").bounding_box()
    x, y = box["x"] + 10, box["y"] + 10
    await page.mouse.move(x if is_resting else 0, y)
    served.jobs = [job("o-2"), job("o-1")]
    await served.after(2)
    await expect(ids(page)).to_have_text(["o-2", "o-1"])
    await page.clock.run_for(1_500 if is_resting else 100)
    await page.mouse.click(x, y)
    await expect(page.locator(".notice")).to_contain_text("The list has moved")
    await expect(page.get_by_role("dialog")).to_have_count(0)

    await page.clock.run_for(1_000)
    await page.mouse.click(x, y)
    await expect(page.get_by_role("dialog")).to_contain_text("shop/1 o-2")


# -- fields and the address ----------------------------------------------------------------------------------------


async def test_fields_and_list_agree(served):
    page = served.page
    user = page.get_by_label("User")
    served.jobs = [job("o-1", user="ann"), job("o-2", user="bob")]
    await served.open("list=runs")
    await user.fill("ann")
    await page.get_by_role("link", name="failed", exact=True).click()
    await expect(ids(page)).to_have_text(["o-1"])
    await expect(user).to_have_value("ann")

    await user.fill("bob ")
    await page.clock.run_for(1_000)
    await expect(ids(page)).to_have_text(["o-2"])
    await expect(user).to_have_value("bob ")
    await page.go_back()
    await expect(user).to_have_value("ann")
    await expect(ids(page)).to_have_text(["o-1"])
    await page.get_by_role("link", name="Runs", exact=True).click()
    await expect(user).to_have_value("")
    await expect(ids(page)).to_have_text(["o-1", "o-2"])


async def test_page_of_a_list_is_in_the_address(served):
    page = served.page
    served.jobs, served.page_size = [job("o-1"), job("o-2"), job("o-3")], 1
    await served.open("list=runs")
    for shown in ("o-2", "o-3"):
        await page.get_by_role("button", name="Next").click()
        await expect(ids(page)).to_have_text([shown])
    await ids(page).click()
    await expect(page.locator("output")).to_be_visible()
    for leave in (page.go_back, page.reload):
        await leave()
        await expect(page.locator("footer")).to_contain_text("Page 3")
        await expect(ids(page)).to_have_text(["o-3"])
    await page.get_by_role("button", name="Previous").click()
    await expect(ids(page)).to_have_text(["o-2"])
    await page.goto(f"{ADDRESS}#list=runs&after=cut-o")
    await expect(ids(page)).to_have_text(["o-1"])


async def test_search_finds_a_bare_job_id_beyond_the_first_page(served):
    async def search(text):
        await page.get_by_label("Find agent").fill(text)
        await page.keyboard.press("Enter")

    page = served.page
    digest = "0123456789abcdef" * 2
    served.jobs = [job("o-10"), job("daily"), job("daily", "shop/2"), job("o-1", "shop/3"), job(digest, "shop/4")]
    served.page_size = 3
    await served.open()
    for text, found in (("o-1", "shop/3"), ("01234567…", "shop/4")):
        await search(text)
        await expect(page.get_by_label("Breadcrumb")).to_contain_text(found)
    await page.go_back()
    await expect(page.get_by_label("Breadcrumb")).to_contain_text("shop/3")
    await search("daily")
    await expect(ids(page)).to_have_text(["daily", "daily"])
    await search("o-9")
    await expect(page.locator(".notice")).to_have_text("No run has the id o-9.")


# -- widths --------------------------------------------------------------------------------------------------------

CUT_OFF = """() => [document.documentElement, ...document.querySelectorAll(".scroll")]
    .filter((box) => box.scrollWidth > box.clientWidth).map((box) => box.firstElementChild.className || "page")"""


@pytest.mark.parametrize("fragment", ["", "list=runs", "list=schedules", "agent=shop"])
async def test_no_column_is_cut_off(served, fragment):
    def busy(second, name):
        load = {
            "agents": {kind: 12_345},
            "memory_bytes": 12 << 30,
            "runs": Runs(1, [Run(agent, message, "call", BEGAN_MS, 1.0, error="ConnectionError: 1", number=1)], [], 0),
            "queues": [Queue(kind, 12_000, 1_000, 1_000, 45.0, histogram_us={3_000_000: 9})],
            "backlogs": [Backlog(kind, 70_000, 80.0)],
        }
        reported = stats(second, [calls(9_000 * second, to=kind)], name, **load)
        return ProcessSample(name, name, "draining", "direct", behind=[kind], stats=reported)

    page = served.page
    kind, message = "customer_support_escalation_specialist", "EscalateCustomerSupportTicketRequest"
    agent = f"{kind}/{'0123456789abcdef' * 2}"
    fields = {"user": "annabelle.richardson@example.com", "message_type": message, "cron": "*/15 8-18 * * mon-fri"}
    served.jobs = [job("0123456789abcdef" * 2, agent, dead=True, timezone="America/Los_Angeles", **fields)]
    [listed] = served.jobs
    listed.due = listed.changed = listed.submitted
    listed.usage = TokenUsage(123_456, 12_345)
    await served.open(fragment)
    for second in (1, 5):
        await served.send(*(busy(second, f"checkout-worker-deployment-7d9f8b6c5d-x2x9k-{n}") for n in (1, 2)))
    await expect(page.locator("tbody tr, .request").first).to_be_visible()
    await expect(page.get_by_text("Loading…")).to_have_count(0)
    cut_off = {}
    for width in (768, 1_024, 1_152, 1_280, 1_440, 1_536):
        await page.set_viewport_size({"width": width, "height": 900})
        if tables := await page.evaluate(CUT_OFF):
            cut_off[width] = tables
    assert cut_off == {}
