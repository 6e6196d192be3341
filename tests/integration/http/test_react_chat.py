"""examples/react_chat in Chromium, with the manual's hook, StrictMode, bearer tokens and a server on another origin."""

import asyncio
import json
import re
import shutil
import subprocess
import time
from functools import partial

import pytest
from playwright.async_api import async_playwright, expect
from starlette.staticfiles import StaticFiles

from tests.cache import ROOT, cached
from tests.integration.clusters import within
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http import shop
from tests.integration.http.node_clients import install
from tests.integration.http.servers import running
from tests.requirements import require_tool
from tests.timeouts import DEADLINE_S, NEVER_S
from zmqagents import User
from zmqagents.conversations import Conversation, File, TurnResponse, ask, host
from zmqagents.http import create_app, user_key

EXAMPLE = ROOT / "examples/react_chat"
# Each release of @ai-sdk/react depends on exactly one of ai.
OVERRIDES = {"ai-7": {}, "ai-6": {"@ai-sdk/react": "3.0.252", "ai": "6.0.250"}}
SETTINGS = 'export const api = window.testApi, getToken = async () => sessionStorage.token ?? "ann";'
BEGINNING = "Hello! I am a scripted model, and I write slowly."
TIMEOUT_MS = DEADLINE_S * 1000
WATCH_RESUMES = """
    const send = fetch;
    window.resumes = [];
    window.fetch = (url, options) => {
      const sent = send(url, options);
      if (url.endsWith("/stream")) resumes.push(sent.then(response => response.clone().text()).catch(() => {}));
      return sent;
    };
"""


@pytest.fixture(scope="module", params=OVERRIDES)
def built(request, tmp_path_factory):
    versions = json.loads((EXAMPLE / "package.json").read_text())["dependencies"] | OVERRIDES[request.param]
    packages = [f"{name}@{version}" for name, version in versions.items()]
    installed = cached("-".join(["react-chat", *versions.values()]), partial(install, packages))
    folder = tmp_path_factory.mktemp("react") / "chat"
    shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("node_modules", "dist"))
    (folder / "node_modules").symlink_to(installed / "node_modules")
    (folder / "settings.js").write_text(SETTINGS)
    subprocess.run([require_tool("npm"), "run", "--silent", "build"], cwd=folder, check=True)
    return folder / "dist"


@pytest.fixture
async def worker(cluster, store):
    """Hosts a framework that can't keep a turn, and leaves the name "support" to the example."""
    runtime = await cluster.host(state=store, drain_timeout_s=0.1)
    await host(runtime, PlainAgent(shop.respond), adapter=PlainAdapter, answer_timeout_s=NEVER_S)
    return runtime


@pytest.fixture
def start_worker(cluster, launch, worker, store, gate):
    pytest.importorskip("pydantic_ai", reason="needs Python 3.11")
    settings = {"cluster": cluster.name, "discovery": "none", "seeds": cluster.endpoints(), "state": store}

    async def start():
        program = await launch("react_chat_worker", gate=str(gate), **settings)
        assert (await program.report("printed"))["line"].endswith(f"kill -9 {program.pid}")
        await within(worker.wait_for_agents("support"))
        return program

    return start


@pytest.fixture
async def tab(built, worker):
    async with running(StaticFiles(directory=built, html=True)) as origin, async_playwright() as playwright:
        app = create_app(worker, conversations=["support", "plain"], authenticate=user_of, allowed_origins=[origin])
        async with running(app) as server:
            browser = await playwright.chromium.launch(executable_path=require_tool("chromium"), args=["--no-sandbox"])
            page, errors = await browser.new_page(), []
            page.set_default_timeout(TIMEOUT_MS)
            page.on("pageerror", lambda error: errors.append(error.stack))
            yield Tab(page, origin, server)
            await browser.close()
    assert errors == []


def user_of(request):
    return "ann" if request.headers.get("authorization") == "Bearer ann" else None


class Tab:
    def __init__(self, page, origin, server):
        self.page, self.origin, self.server = page, origin, server

    async def open(self, name):
        await self.page.add_init_script(f"window.testApi = '{self.server}/ai-sdk/{name}'")
        await self.page.add_init_script(WATCH_RESUMES)
        await self.visit(f"{self.origin}/?chat=c")

    async def visit(self, url):
        """Loads the page, and waits until it has resumed: that replay would discard an answer that is not sent yet."""
        await self.page.goto(url)
        await self.page.wait_for_function("resumes.length && Promise.all(resumes)")
        await self.page.locator("[aria-busy=false]").wait_for(state="attached")

    async def click(self, name):
        await self.page.get_by_text(name, exact=True).click()

    async def send(self, text):
        await self.page.get_by_label("Message").fill(text)
        await self.click("Send")

    async def shows(self, *texts, busy=False, error=None):
        """Waits until these are all the texts of the chat, apart from calls and requests."""
        shown = self.page.locator(f"[aria-busy={json.dumps(busy)}] p")
        await expect(shown).to_have_text(list(texts), timeout=TIMEOUT_MS)
        alerts = self.page.locator("[role=alert] p")
        await expect(alerts).to_have_text([re.compile(error)] if error else [], timeout=TIMEOUT_MS)

    async def notes(self, text):
        await self.page.get_by_text(text, exact=True).wait_for()


def refunded(order):
    return re.compile(rf"^Order {order} is refunded, with the receipt \w{{6}}\.$")


def test_hook_is_the_recipe_of_the_manual():
    assert f"```js\n{(EXAMPLE / 'useAgent.js').read_text()}```" in (ROOT / "docs/protocols.md").read_text()


@pytest.mark.slow
async def test_example_outlasts_reloads_and_failures_and_pays_once(start_worker, tab, worker, gate):
    from examples.react_chat.app import GREETING

    # One story, because each worker takes seconds to start.
    doomed = await start_worker()
    await tab.open("support")
    await tab.click("Hello")
    await tab.shows("Hello", BEGINNING, busy=True)
    await tab.page.reload()
    await tab.shows("Hello", BEGINNING, busy=True)
    doomed.kill()
    survivor = await start_worker()
    gate.touch()
    await tab.shows("Hello", GREETING)

    gate.unlink()
    await tab.send("Again")
    earlier = ["Hello", GREETING, "Again", BEGINNING]
    await tab.shows(*earlier, busy=True)
    await tab.click("Stop")
    await tab.notes("Stopped")
    await tab.shows(*earlier)

    await tab.send("Refund order 1200")
    await tab.notes("Waiting for managers")
    assert await tab.page.get_by_text("Approve").count() == 0
    chat = Conversation(worker, "support", user_key("ann", "c"))
    await chat.answer({(await chat.pending())[0].id: True}, user=User("meg", groups=["managers"]))
    await tab.shows(*earlier, "Refund order 1200", refunded(1200))
    assert await tab.page.locator(".card").count() == 1

    await tab.visit(tab.origin)  # a new chat
    await tab.click("Refund order 13")
    await tab.notes("Waiting for you")
    await tab.visit(tab.page.url)
    await tab.click("Approve")
    await tab.shows("Refund order 13", error="it failed")
    await tab.click("Retry")
    await tab.shows("Refund order 13", refunded(13))

    await tab.send("Another refund")
    await tab.page.get_by_label("Answer").fill("17")
    await tab.click("Reply")
    await tab.click("Approve")
    await tab.shows("Refund order 13", refunded(13), "Another refund", refunded(17))
    payments = [report["line"] for report in await survivor.all_reports("printed", 3)]
    assert payments == [f"Paying for order {order}" for order in (1200, 13, 17)]


@pytest.mark.slow
async def test_page_recovers_from_failed_requests_an_early_stop_and_a_conflict(tab, worker, gate):
    await tab.open("plain")
    await tab.page.evaluate("sessionStorage.token = 'expired'")
    await tab.page.reload()
    await tab.shows(error=".")
    await tab.page.evaluate("sessionStorage.clear()")
    async with tab.page.expect_response("**/stream"):
        await tab.click("Retry")

    held = asyncio.Queue()
    await tab.page.route("**/plain", held.put)
    await tab.send("Hi")
    lost = await within(held.get())
    await lost.fetch()  # the turn runs, but its response is lost
    await lost.abort()
    await tab.click("Retry")
    await (await within(held.get())).continue_()
    await tab.shows("Hi", "Turn 1")

    await tab.send(f"wait {gate}")
    await tab.click("Stop")
    await (await within(held.get())).continue_()
    await tab.notes("Stopped")

    await tab.send("Refused")
    refused = await within(held.get())
    chat = Conversation(worker, "plain", user_key("ann", "c"))
    await chat.send("ask", user="ann")  # as from another tab
    await refused.continue_()
    await tab.shows("Hi", "Turn 1", "ask", error="waits for the answers")
    await tab.notes("Waiting for you")

    await chat.dismiss()  # what the host does at the deadline
    await tab.page.clock.set_fixed_time(time.time() + NEVER_S)
    await tab.notes("Request dismissed")

    await tab.send("claim")
    await (await within(held.get())).continue_()
    await tab.notes("Waiting for managers")
    await chat.send("Other", replaces=(await chat.history())[-1].turn_id, user="ann")
    await tab.shows("Hi", "Turn 1", "Other", "Turn 2")


@pytest.mark.slow
async def test_page_shows_a_large_photo_and_drops_a_message_that_the_model_forgets(tab, worker):
    photo = File("image/png", (ROOT / "docs/dev.png").read_bytes() + bytes(1 << 20))
    await Conversation(worker, "plain", user_key("ann", "c")).send("Look", files=[photo])
    await tab.open("plain")
    await tab.page.wait_for_function("document.querySelector('img[src^=blob]')?.naturalWidth")
    await tab.send("crash")
    await tab.shows("Look", "Turn 1", "crash", "Well", error="it failed")
    await tab.send("Hi")
    await tab.shows("Look", "Turn 1", "Hi", "Turn 2")


@pytest.mark.slow
async def test_answer_that_comes_too_late_shows_the_response_that_is_under_way(tab, worker):
    has_begun, may_end = asyncio.Event(), asyncio.Event()

    async def respond(_turn):
        is_approved = await ask("Pay?", kind="approval")
        has_begun.set()
        await may_end.wait()
        return TurnResponse("Paid." if is_approved else "Not paid.")

    await host(worker, PlainAgent(respond, "support"), adapter=PlainAdapter)
    chat = Conversation(worker, "support", user_key("ann", "c"))
    [request] = (await chat.send("Pay", user="ann")).requests
    await tab.open("support")
    await chat.answer({request.id: {"approved": False, "reason": "expired"}}, user="ann")  # as at the deadline
    await within(has_begun.wait())
    async with tab.page.expect_request("**/stream"):
        await tab.click("Approve")
    may_end.set()
    await tab.shows("Pay", "Not paid.")
