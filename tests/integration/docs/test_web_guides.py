"""The web apps, the browser client and the sample responses of the guides work as printed."""

from __future__ import annotations

import asyncio
import functools
import json
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from playwright.async_api import async_playwright, expect

from tests.integration.http.servers import running
from tests.support.browsers import launch_chromium
from tests.support.clusters import within
from tests.support.timeouts import DEADLINE_S
from zmqagents import User
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app
from zmqagents.testing import AgentCluster

pydantic_ai = pytest.importorskip("pydantic_ai")

pytestmark = pytest.mark.integration
pytest_plugins = ["zmqagents.testing"]

DOCS = Path(__file__).parents[3] / "docs"
TURN = "/api/conversations/support/ann/turns/m1"
ANSWER = "success (no tool calls)"  # of the model "test"


def block(page: str, language: str, containing: str = "") -> str:
    blocks = re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), flags=re.DOTALL | re.MULTILINE)
    [found] = [one for one in blocks if containing in one]
    return found


@pytest.fixture(autouse=True)
def _own_cluster_and_folder(agent_cluster: AgentCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in agent_cluster.environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
async def web(agent_cluster: AgentCluster) -> AsyncIterator[httpx.AsyncClient]:
    """A client of the guide's web.py."""
    await agent_cluster.runtime().start()  # the seed
    names: dict[str, Any] = {"__name__": "web"}
    exec(block("back-end.md", "python", "chat_page("), names)
    async with (
        names["lifespan"](names["app"]),
        running(names["app"]) as url,
        httpx.AsyncClient(base_url=url, timeout=DEADLINE_S, trust_env=False) as client,
    ):
        yield client


async def test_own_app_serves_the_chat_page(web: httpx.AsyncClient) -> None:
    assert "<html" in (await web.get("/")).text


async def test_deployed_app_serves_its_own_page_beside_the_api(agent_cluster: AgentCluster, tmp_path: Path) -> None:
    worker = agent_cluster.runtime(state=agent_cluster.store)
    await host(worker, pydantic_ai.Agent("test"), name="support")
    await worker.start()
    token = "0123456789abcdef" * 2
    (tmp_path / "tokens").write_text(f"ann {token}\n")
    (tmp_path / "dist").mkdir()
    (tmp_path / "dist/index.html").write_text("My page")
    names: dict[str, Any] = {"__name__": "web"}
    exec(block("../examples/deploy/README.md", "python", "StaticFiles").replace("/run/zmqagents/", ""), names)
    client = httpx.AsyncClient(transport=httpx.ASGITransport(names["app"]), base_url="http://shop.example")
    async with names["lifespan"](names["app"]), client:
        assert (await client.get("/")).text == "My page"
        assert "<html" in (await client.get("/staff/")).text
        assert (await client.get("/api/ai-sdk/support/c")).status_code == 401
        assert (await client.get("/api/ai-sdk/support/c", headers={"authorization": f"Bearer {token}"})).json() == []
        assert (await client.get("/api/readyz")).status_code == 200


async def test_stream_has_the_events_of_the_sample(web: httpx.AsyncClient) -> None:
    await web.put(TURN, json={"text": "Hello"})
    streamed = (await web.get(f"{TURN}/events")).text
    for event in block("http.md", "text").strip().split("\n\n"):
        pattern = re.escape(event).replace(r"\.\.\.", ".*").replace("Hello", '[^"]+').replace(r"id:\ 1", r"id: \d+")
        assert re.search(pattern, streamed), streamed


async def test_error_is_the_sample(web: httpx.AsyncClient) -> None:
    refused = (await web.put(TURN, json={"text": 7})).json()
    sample = json.loads(block("http.md", "json"))
    assert refused == sample


@pytest.mark.slow
async def test_browser_client_shows_the_response(web: httpx.AsyncClient) -> None:
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page()
        await page.goto(str(web.base_url.join("/api/healthz")))
        async with page.expect_request("**/events"):
            await page.evaluate(f"async () => {{ {block('http.md', 'js', 'say(')} }}")
        await expect(page.locator("body")).to_have_text(ANSWER, timeout=DEADLINE_S * 1000)
        await browser.close()


@pytest.mark.soak
async def test_page_reloads_after_a_change_and_after_a_refused_stream(web: httpx.AsyncClient) -> None:
    chat = "/api/conversations/support/c1"
    reload = f"const reload = async () => document.body.textContent = await (await fetch('{chat}')).text();"
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page()
        await page.goto(str(web.base_url.join("/api/healthz")))
        await page.route("**/events", lambda route: route.fulfill(status=503), times=1)
        await page.evaluate(f"() => {{ {reload} {block('reference/http.md', 'js', 'follow()')} }}")
        await expect(page.locator("body")).to_contain_text('"history":[]', timeout=DEADLINE_S * 1000)
        await web.put(f"{chat}/turns/m1", json={"text": "Hello"})
        await expect(page.locator("body")).to_contain_text(ANSWER, timeout=DEADLINE_S * 1000)
        await browser.close()


async def test_inbox_of_an_approver_is_the_sample(agent_cluster: AgentCluster) -> None:
    def refund(order: int) -> None: ...

    runtime = agent_cluster.runtime(state=agent_cluster.store)
    agent = pydantic_ai.Agent("test", tools=[pydantic_ai.Tool(refund, requires_approval=True)])
    await host(runtime, agent, name="support", approvers={"refund": "managers"})
    await runtime.start()
    await Conversation(runtime, "support", "c1").send("Refund my order.", user="ann")
    app = create_app(runtime, conversations=["support"], authenticate=lambda _: User("bob", groups={"managers"}))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as bob:
        inbox = (await bob.get("/approvals")).json()
    inbox["approvals"][0].update(id="...", created="...")
    assert inbox == json.loads(block("approvals.md", "json"))


async def test_streamlit_page_streams_a_turn_and_shows_it_again(
    agent_cluster: AgentCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = agent_cluster.runtime(state=agent_cluster.store)
    await host(runtime, pydantic_ai.Agent("test"), name="support")
    await runtime.start()
    shown: list[str] = []
    bubble = Mock(write=shown.append, write_stream=lambda parts: shown.append("".join(parts)))
    # Streamlit is too large a dependency for four functions.
    streamlit = Mock(cache_resource=functools.cache, chat_message=lambda _: bubble)
    streamlit.chat_input.side_effect = ["Hello", None]
    monkeypatch.setitem(sys.modules, "streamlit", streamlit)
    for _ in range(2):
        names: dict[str, Any] = {"__name__": "page"}
        await within(asyncio.to_thread(exec, block("calls.md", "python", "streamlit"), names))
        await asyncio.to_thread(names["get_client"]().close)
    assert shown == ["Hello", ANSWER] * 2
    streamlit.rerun.assert_called_once()  # which replaces the streamed text with the stored answer
