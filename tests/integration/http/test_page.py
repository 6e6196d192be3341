"""The chat page as an app of its own."""

import httpx
import pytest
from playwright.async_api import async_playwright, expect
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.integration.devserver.teams import agentchat_team, graph_without_messages
from tests.support.browsers import launch_chromium
from tests.support.timeouts import DEADLINE_S
from zmqagents.conversations import host
from zmqagents.errors import ConfigError
from zmqagents.http import chat_page


async def test_page_serves_only_its_files_and_no_development_features():
    transport = httpx.ASGITransport(chat_page(api="/api/", conversations=["support"]))
    async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
        site = (await client.get("/page/site.json")).json()
        assert site == {"title": "Chat", "api": "/api", "conversations": ["support"], "agents": []}
        assert "default-src 'self'" in (await client.get("/")).headers["content-security-policy"]
        assert (await client.get("/page/lit-html.js")).headers["content-type"].startswith("text/javascript")
        assert (await client.get("/page/markdown-it.js")).headers["content-type"].startswith("text/javascript")
        assert (await client.get("/page/page.py")).status_code == 404
        assert (await client.get("/page/vendor")).status_code == 404


@pytest.mark.integration
async def test_end_user_sees_what_a_team_streams_and_nothing_else_and_can_send_data(worker, serve):
    names = ["poets", "blurbs"]
    await host(worker, agentchat_team, name="poets")
    await host(worker, graph_without_messages(), name="blurbs", input_keys=["title"], output_keys=["blurb"])
    site = Mount("/", chat_page(api="/api", conversations=names))
    client = await serve(worker, conversations=names, wrap=lambda api: Starlette(routes=[Mount("/api", api), site]))
    expect.set_options(timeout=1_000 * DEADLINE_S)
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page()
        page.set_default_timeout(1_000 * DEADLINE_S)
        await page.goto(str(client.base_url))
        await page.get_by_label("Token").fill("ann")
        await page.keyboard.press("Enter")
        await page.get_by_label("Message").fill("A poem")
        await page.get_by_role("button", name="Send").click()
        lines = ["A poem", "writer", "Roses are red.", "Roses are blue.", "critic", "APPROVE"]
        await expect(page.locator(".speaker, .message")).to_have_text(lines)
        assert await page.evaluate("localStorage.length") == 0
        await page.reload()
        await expect(page.locator(".speaker, .message")).to_have_text(lines)

        await page.get_by_role("link", name="blurbs").click()
        await expect(page.get_by_role("log")).to_contain_text("blurbs")
        await page.get_by_role("button", name="Add data").click()
        await page.get_by_label("Data as JSON").fill('{"title": "salt"}')
        await page.get_by_role("button", name="Send").click()
        await expect(page.locator(".tool pre")).to_contain_text("SALT")
        await browser.close()


@pytest.mark.parametrize(
    "arguments", [{"api": "http://other.test"}, {"api": "//other.test"}, {"conversations": []}, {"conversations": "a"}]
)
def test_invalid_argument_is_refused(arguments):
    with pytest.raises(ConfigError, match=next(iter(arguments))):
        chat_page(**{"api": "/api", "conversations": ["support"], **arguments})
