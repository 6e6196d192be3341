"""How the dashboard page renders given cluster snapshots, in a real browser."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any

import msgspec
import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, async_playwright, expect

from tests.support import phases
from tests.support.accessibility import contrast_violations
from tests.support.browsers import launch_chromium
from zmqagents.dashboard.feed import AbsentSample, ClusterSample, ProcessSample
from zmqagents.dashboard.server import STATIC
from zmqagents.runtime.durable.core import transitions as t
from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.store.journal_records import FAILURE, JobHistory
from zmqagents.runtime.durable.store.mailboxes import Signal
from zmqagents.runtime.inspection.reports import Cursor, Inspection, JobDetails, Listing, StoreSummary
from zmqagents.runtime.inspection.stored import summary_of
from zmqagents.runtime.inspection.timeline import timeline_of
from zmqagents.runtime.telemetry.stats import Backlog, Lag, Queue, Run, Runs, Stats, StatsRow, Waiting

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

ADDRESS = "http://dashboard.test/"
BEGAN_MS = int(time.time() * 1_000) - 60_000

Show = Callable[[Iterable[ClusterSample]], Awaitable[Page]]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with async_playwright() as playwright, await launch_chromium(playwright) as launched:
        yield launched


@pytest_asyncio.fixture(loop_scope="module")
async def show(browser: Browser) -> AsyncIterator[Show]:
    """Opens the page with these samples. Then its stream ends, as that of a dashboard that has started anew."""
    expect.set_options(timeout=60_000)  # on a busy machine
    errors: list[str] = []
    async with await browser.new_page(viewport={"width": 1440, "height": 1200}) as page:
        page.on("pageerror", lambda error: errors.append(str(error)))

        async def shown(samples: Iterable[ClusterSample]) -> Page:
            stream = [b"retry: 10\n\n", *(b"data: " + msgspec.json.encode(sample) + b"\n\n" for sample in samples)]

            async def answer(route: Route) -> None:
                path = route.request.url.removeprefix(ADDRESS).partition("?")[0]
                if path == "summary":
                    await route.fulfill(json={})
                elif path != "looks":
                    await route.fulfill(path=STATIC / (path.removeprefix("static/") or "index.html"))
                elif stream:
                    await route.fulfill(body=b"".join(stream), content_type="text/event-stream")
                    stream.clear()
                else:
                    await route.fulfill(status=403)

            await page.route("**/*", answer)
            await page.goto(ADDRESS)
            await expect(page.locator(".live")).to_contain_text("open the dashboard's new URL")
            return page

        yield shown
        violations = await contrast_violations(page)
    assert errors == []
    assert violations == []


def stats(second: int, handled: Iterable[StatsRow], process: str = "field", **more: Any) -> Stats:
    return Stats(
        process, process, now_ms=BEGAN_MS + 1_000 * second, handled=[*handled], **{"agents": {"browser": 1}} | more
    )


def sample(second: int, *reported: Stats | ProcessSample) -> ClusterSample:
    seen = [
        one if isinstance(one, ProcessSample) else ProcessSample(one.process, one.node, "up", "direct", stats=one)
        for one in reported
    ]
    return ClusterSample("shop", BEGAN_MS + 1_000 * second, seen)


def calls(count: int, error: str = "", place: int = 5, to: str = "browser") -> StatsRow:
    """So many calls, each of a time in that bucket."""
    return StatsRow(to, "Fetch", "call", "planner", error, count=count, buckets=[0] * place + [count])


async def test_failed_calls_count_once_whichever_process_reports_them(show: Show) -> None:
    handled = [calls(60), calls(30, "CallTimeoutError")]
    called = [calls(60, place=13), calls(40, "CallTimeoutError", place=13), calls(10, "AgentNotFound", to="nobody")]
    page = await show([sample(0, stats(0, [])), sample(5, stats(5, handled, called=called))])
    await expect(page.locator("[data-name=failures]")).to_contain_text("45 % of calls")  # 50 of 110
    await expect(page.locator("[data-name=times]")).to_contain_text(re.compile(r"with queueing\s*1\.\d s"))
    await expect(page.get_by_role("status")).to_contain_text("nobody fails 100 % of its messages: AgentNotFound")


async def test_blocked_process_shows_no_activity_until_it_responds(show: Show) -> None:
    working = [sample(second, stats(second, [calls(50 * second)])) for second in range(6)]
    blocked = [sample(5 + late, ProcessSample("field", "field", "up", "direct", late_s=late)) for late in range(1, 7)]
    page = await show([*working, *blocked])
    await expect(page.locator("[data-name=calls]")).to_contain_text("0 per second")
    await expect(page.locator("[data-name=running]")).to_contain_text("1 at once")
    await expect(page.get_by_role("status")).to_contain_text("field is blocked")

    lag = Lag(6.0, 11, 6.0, [10, *[0] * 14, 1])
    after = [sample(second, stats(second, [calls(300)], lag=lag)) for second in (12, 13)]
    page = await show([*working, *blocked, *after])
    await expect(page.get_by_role("status")).to_contain_text("Nothing needs attention")


async def test_charts_cover_two_minutes_at_any_polling_interval(show: Show) -> None:
    page = await show(sample(second, stats(second, [calls(50 * min(second, 100))])) for second in range(0, 250, 2))
    await page.locator("[data-name=calls] .u-over").hover(position={"x": 1, "y": 5})
    await expect(page.locator("[data-name=calls]")).to_contain_text(re.compile(r"Calls\s*0 per second"))


async def test_page_that_opens_after_the_traffic_does_not_deny_it(show: Show) -> None:
    page = await show(sample(second, stats(second, [calls(5)])) for second in range(2))
    await expect(page.locator(".empty")).to_contain_text(["No traffic right now", "None seen in the last minute"])


async def test_cluster_that_died_is_remembered(show: Show) -> None:
    page = await show([sample(0, stats(0, []), stats(0, [], "edge")), sample(1), sample(300)])
    await expect(page.get_by_role("status")).to_contain_text("edge left the cluster")
    await expect(page.get_by_role("status")).to_contain_text("field left the cluster")
    await expect(page.get_by_text("No processes in cluster shop")).to_be_visible()


async def test_absent_hosts_are_named_once_with_their_fate(show: Show) -> None:
    later = sample(1, stats(1, []))
    later.absent = [AbsentSample("gpu", "model", BEGAN_MS, "died"), AbsentSample("garage", "box.garage", 0, "left")]
    status = (await show([sample(0, stats(0, []), stats(0, [], "gpu")), later])).get_by_role("status")
    await expect(status).to_contain_text(re.compile(r"gpu died: it hosted model until \w+ \d\d:\d\d:\d\d"))
    await expect(status).to_contain_text("garage left the cluster: it hosted box.garage until")
    await expect(status).not_to_contain_text("gpu left")


async def test_tiles_fill_their_rows_at_any_width(show: Show) -> None:
    page = await show(sample(second, stats(second, [calls(50 * second)])) for second in range(3))
    for width in (400, 760, 1_000, 1_200, 1_440):
        await page.set_viewport_size({"width": width, "height": 900})
        tops = await page.locator(".tile").evaluate_all("tiles => tiles.map(tile => tile.offsetTop)")
        assert tops.count(tops[0]) == tops.count(tops[-1]) > 1, width


async def test_long_names_and_many_findings_do_not_break_the_layout(show: Show) -> None:
    async def top(page: Page) -> float:
        return float(await page.evaluate("document.querySelector('main').getBoundingClientRect().top"))

    page = await show([sample(0, stats(0, []))])
    usual = await top(page)

    name = "checkout-worker-deployment-7d9f8b6c5d-x2x9k-12345-f278da"
    run = Run(f"browser/{name * 8}", "Fetch", "call", BEGAN_MS, 1.0, error="KeyError: 1", number=1)
    waiting = [Waiting(f"type-{number}", "host", 1_000) for number in range(8)]
    reported = stats(0, [], name, waiting=waiting, dead_letters={"news": 0}, runs=Runs(1, [run], [], 0))
    later = stats(5, [calls(9, to=name * 3)], name, waiting=waiting, dead_letters={"news": 1})
    page = await show([sample(0, reported), sample(5, later)])
    assert await top(page) == usual
    assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    for table in ("processes", "types"):
        assert await page.evaluate(
            f"(it => it.scrollWidth <= it.clientWidth)(document.querySelector('.{table}').parentElement)"
        )

    await expect(page.locator("table.processes")).to_contain_text("f278da")  # what replicas differ in

    status = page.get_by_role("status")
    await expect(status).to_contain_text("Events of topic news are undeliverable")
    await expect(status).not_to_contain_text("wait for type-7")
    await page.get_by_role("button", name="Show all 9").click()
    await expect(status).to_contain_text("wait for type-7")


async def test_chat_load_shows_every_handler_true_percentiles_queues_and_distinct_names(show):
    names = [f"chat-backend-worker-{number}.eu-west-1.compute.internal" for number in (1, 2)]
    answered = StatsRow("browser", "Fetch", "call", count=50, histogram_us={21_000_000: 49, 29_000_000: 1})
    load = {
        "runs": Runs(0, [], [Run(f"browser/{key}", "Fetch", "call", BEGAN_MS - 20_000, 25.0) for key in range(100)], 0),
        "queues": [Queue("browser", 20, 100, 100, 45.0, histogram_us={3_000_000: 9, 12_000_000: 1})],
        "backlogs": [Backlog("browser", 7, 80.0)],
    }
    before = sample(0, *(stats(0, [], name) for name in names))
    after = sample(5, *(stats(5, [answered, calls(60, "CancelledError")], name, **load) for name in names))
    page = await show([before, after])
    await expect(page.get_by_label("Timeline of 200 handlers")).to_be_visible()
    await expect(page.locator("[data-name=times]")).to_contain_text("21 s p99 29 s")
    await expect(page.locator("[data-name=failures] b")).to_have_text("0 %")
    queue = ["browser", "200 of 200", "40", "45 s", "3.0 s", "12 s", "0", "7", "80 s"]
    await expect(page.locator(".queues td")).to_have_text(queue)
    await expect(page.get_by_role("status").locator("b")).to_have_text(["browser is at its concurrency limit:"])
    labels = page.locator(".processes td.process")
    assert len(set(await labels.all_inner_texts())) == 2
    assert await labels.evaluate_all("cells => cells.every(cell => cell.scrollWidth <= cell.clientWidth)")


async def test_hung_handler_needs_attention_unless_its_kind_usually_takes_that_long(show):
    usual = StatsRow("crawler", "Fetch", "call", count=50, histogram_us={80_000_000: 50})
    running = [Run(agent, "Fetch", "call", BEGAN_MS - 86_000, 86.0) for agent in ("browser/a", "crawler/a")]
    page = await show([sample(0, stats(0, [calls(9), usual], runs=Runs(0, [], running, 0)))])
    await expect(page.get_by_role("status").get_by_role("link")).to_have_text(["browser/a may be stuck:"])
    await expect(page.get_by_role("status").get_by_role("link")).to_have_attribute("href", "#agent=browser%2Fa")


async def test_draining_lagging_withdrawn_and_split_hosts_are_reported(show):
    def process(name, state="up", reported=None, **more):
        return ProcessSample(name, name, state, "direct", stats=stats(0, [], name, **reported or {}), **more)

    behind = ["browser (state version 1 of 2)"]
    processes = [
        process("a", "draining", behind=behind),
        process("b", reported={"backlogs": [Backlog("browser", blocked=2)]}, types=["browser"], behind=behind),
        process("c", "withdrawn", {"store_reachable": False}, withdrawn=["browser"]),
        process("d", reported={"split_from": ["e"], "agents": {}, "yields_to": {"browser": "prod"}}, types=["browser"]),
    ]
    page = await show([sample(0, *processes)])
    await page.get_by_role("button", name="Show all").click()
    for text in (
        "browser has 2 blocked messages",
        "a is draining: 0 handlers running, 1 agent left.",
        "a and b lag behind: browser (state version 1 of 2).",
        "c has lost the store: withdrawn from browser",
        "d leaves stored work alone: see zmqagents state claim. Cluster prod owns the store.",
        "d sees a split cluster: no connection with e",
    ):
        await expect(page.get_by_role("status")).to_contain_text(text)
    await expect(page.locator(".processes td:nth-child(2)")).to_have_text(
        ["draining behind", "up behind", "withdrawn", "up"]
    )
    await expect(page.locator(".types td").nth(1)).to_have_text("3")
    await expect(page.locator(".types td").nth(2)).to_have_text("2")


async def test_tokens_are_summed_by_agent_type(show):
    used = {"input_tokens": {"browser": 1_500}, "output_tokens": {"browser": 20}}
    page = await show([sample(0, stats(0, [], "a", **used), stats(0, [], "b", **used))])
    await expect(page.locator(".tokens td")).to_have_text(["browser", "3,000", "40"])


async def test_search_that_has_stopped_early_claims_neither_none_nor_calm(show):
    stopped = Listing(scanned=2_000, next=Cursor("finished", time=1, key="k"))
    empty = dict.fromkeys(("dead", "approvals", "retrying", "blocked"), Listing())
    summary = Inspection(store="db", summary=StoreSummary(failed=stopped, due_since={}, **empty))

    async def listed(route):
        listing = stopped if "after=null" in route.request.url else Listing()
        await route.fulfill(json=msgspec.to_builtins(Inspection(store="db", listing=listing)))

    page = await show([sample(0, stats(0, []))])
    await page.route("**/summary?*", lambda route: route.fulfill(json=msgspec.to_builtins(summary)))
    await page.route("**/list?*", listed)
    await expect(page.get_by_role("status")).to_contain_text("Not checked: runs before the latest 2,000")
    await page.goto(f"{ADDRESS}#list=runs&state=failed")
    await expect(page.locator(".empty")).to_contain_text("the search has not reached the end")
    await page.get_by_role("button", name="Search further").click()
    await expect(page.locator(".empty")).to_have_text("No further matching runs.")


async def test_runs_show_their_user_and_are_filtered_by_it(show):
    jobs = [DurableMessage(Kind.JOB, "shop/1", user, "Order", 1_000 * BEGAN_MS, BEGAN_MS) for user in ("ann", "bob")]

    async def listed(route: Route) -> None:
        wanted = re.search(r"[?&]user=(\w*)", route.request.url)[1]
        found = [msgspec.structs.replace(summary_of(job), user=job.id) for job in jobs if wanted in ("", job.id)]
        await route.fulfill(json=msgspec.to_builtins(Inspection(listing=Listing(found, count=len(found)))))

    page = await show([sample(0, stats(0, []))])
    await page.route("**/list?*", listed)
    await page.goto(f"{ADDRESS}#list=runs")
    users = page.locator("td:nth-child(2)")
    await expect(users).to_have_text(["ann", "bob"])
    await page.get_by_title("All runs of ann").click()
    await expect(users).to_have_text(["ann"])
    await page.get_by_label("User").fill("bob")
    await expect(users).to_have_text(["bob"])


async def test_job_shows_its_failed_steps_and_its_clean_up(show):
    at_ms = BEGAN_MS
    job = DurableMessage(Kind.JOB, "shop/1", "o", "Order", 1_000 * at_ms, at_ms, has_steps=True)
    job = phases.started(phases.after(job, t.CancelRequested(), now_ms=at_ms + 20_000), at_ms + 21_000, host="worker-1")
    failure = FAILURE, "application/json", b'{"name": "OSError", "text": "busy"}'
    entries = [
        Entry("step", (("ship", 0),), at_ms + 1_000, at_ms + 9_000, "failed", reset_at=1),
        Entry("cancel", (("cancel", 0),), at_ms + 22_000, at_ms + 22_000, "done"),
        Entry("step", (("refund", 0),), at_ms + 23_000, at_ms + 30_000, "retrying", at_ms + 86_400_000, tries=2),
    ]
    history = JobHistory([(entry, failure) for entry in entries], [Signal("typo", "1", failure, at_ms + 10_000)])
    details = JobDetails(**msgspec.structs.asdict(summary_of(job)))
    details.timeline = [row for row, _ in timeline_of(job, history, at_ms + 40_000)]
    view = {"agent": "shop/1", "hosts": [], "job": msgspec.to_builtins(details)}
    page = await show([sample(0, stats(0, []))])
    await page.route("**/inspect?*", lambda route: route.fulfill(json=view))
    await page.goto(f"{ADDRESS}#agent=shop/1&job=o")
    await expect(page.locator("dd").first).to_have_text("cancelled, cleaning up")
    await expect(page.locator(".history span.hot")).to_have_text("failed, released")
    await expect(page.locator(".history span.warm")).to_have_text(["unread", "retrying"])
    await expect(page.locator(".history .clean-up")).to_contain_text("running")
    await expect(page.locator(".history .step").last).to_contain_text("try 2 failed: OSError: busy; next try in")
