"""An agent's own lists, the search of Approvals, and the header's search for a job's id, in a browser."""

import re

import pytest
from autogen_core import AgentId
from playwright.async_api import expect

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.dashboard import test_live_cluster as live
from tests.support.clusters import within
from tests.unit.runtime.durable.steps.scripts import Actor, reach, script
from zmqagents import conversations, wait_for_signal

pytestmark = [pytest.mark.integration, pytest.mark.slow]

address, page = live.address, live.page


@pytest.fixture
def options():
    return ["--allow-actions"]


@pytest.fixture
async def host(cluster, tmp_path):
    expect.set_options(timeout=live.SHOWN_MS)
    return await cluster.host(Actor, state=f"sqlite://{tmp_path}/shop.db", discovery="mdns")


@script
async def refund(agent):
    await wait_for_signal("refund", approvers="managers", text=f"Refund the kettle of {agent.id.key}?")


async def pay(_):
    return str(await conversations.ask("Pay the plumber?", kind="approval", arguments={"eur": 975}, approvers="clerks"))


async def test_all_runs_of_an_agent_are_only_its_own_and_a_typed_prefix_stays_one(host, page):
    for key in ("c1", "c11"):
        await reach(await host.submit(refund, AgentId("actor", key)), "waiting")
    await page.evaluate("location.hash = 'agent=actor/c1'")
    await page.get_by_role("link", name="all runs").click()
    agents = page.locator(".list td.id")
    await expect(agents.first).to_be_visible()
    assert await agents.all_inner_texts() == ["actor/c1"]
    await page.get_by_role("link", name="waiting").click()
    await expect(page.get_by_role("link", name="waiting")).to_have_attribute("aria-current", "true")
    await expect(agents).to_have_text(["actor/c1"])
    await page.get_by_label("Agent prefix").fill("actor/c1")
    await expect(agents).to_have_text(["actor/c11", "actor/c1"])


async def test_search_of_approvals_finds_what_each_card_shows(host, page):
    await reach(await host.submit(refund, AgentId("actor", "c1"), job_id="order-17"), "waiting")
    await conversations.host(host, PlainAgent(pay), adapter=PlainAdapter)
    [request] = (await within(conversations.Conversation(host, "plain", "1").send("Hello"))).requests
    await page.evaluate("location.hash = 'list=approvals'")
    cards = page.locator(".request")
    await expect(cards).to_have_count(2)
    for text, asked in (
        ("KETTLE", "kettle"),
        ('"eur": 975', "plumber"),
        ("order-17", "kettle"),
        (request.id, "plumber"),
    ):
        await page.get_by_label("Contains").fill(text)
        await expect(cards).to_have_text([re.compile(asked)])
