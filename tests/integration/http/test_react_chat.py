"""examples/react_chat and the manual's recipes in Chromium, with StrictMode, tokens and a server on another origin.

The tests share the builds, the server and the browser. Each has its own user.
"""

import asyncio
import contextlib
import json
import re
import secrets
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import pytest_asyncio
from playwright.async_api import async_playwright, expect
from starlette.staticfiles import StaticFiles

from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.integration.http import shop
from tests.integration.http.servers import running
from tests.integration.http.sources import SOURCES, expect_sources
from tests.support.accessibility import contrast_violations
from tests.support.browsers import launch_chromium
from tests.support.cache import ROOT
from tests.support.clusters import eventually, new_cluster, within
from tests.support.npm import node_modules
from tests.support.processes import programs
from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S, NEVER_S
from zmqagents import User
from zmqagents.conversations import Conversation, CustomEvent, InputRequest, TextDelta, TurnResponse, ask, host
from zmqagents.http import create_app, user_key

pytestmark = [pytest.mark.asyncio(loop_scope="module"), pytest.mark.slow]

EXAMPLE = ROOT / "examples/react_chat"
PAGES = [
    "docs/use-chat.md",
    "docs/reference/chat-pages.md",
    "examples/react_chat/README.md",
    "examples/assistant_ui/README.md",
]
MANUAL = "".join((ROOT / page).read_text() for page in PAGES)
OVERRIDES = {
    "plain-client": {},
    "next-page": {},
    "ai-7": {},
    "ai-6": {"@ai-sdk/react": "3.0.252", "ai": "6.0.250"},  # each release of @ai-sdk/react needs exactly one of ai
    "assistant-ui": {"@assistant-ui/react": "0.15.37", "@assistant-ui/react-ai-sdk": "1.4.24"},
    "assistant-ag-ui": {
        "@assistant-ui/react": "0.15.37",
        "@assistant-ui/react-ag-ui": "0.1.0",
        "@ag-ui/client": "1.0.7",
    },
}
RECIPES = {"assistant-ui": "useAISDKRuntime", "assistant-ag-ui": "useAgUiRuntime"}
SETTINGS = "export const api = window.testApi, getToken = async () => sessionStorage.token ?? window.testUser;"
RENDER_PAGE = """
import {StrictMode} from "react";
import {createRoot} from "react-dom/client";
createRoot(document.getElementById("root")).render(<StrictMode><Page /></StrictMode>);
"""
BEGINNING = "Hello! I am a scripted model, and I write slowly."
GREETED = re.compile(rf"^{BEGINNING} That gives [^|*]+ only once\.\s+WriteTo see[^|]+follow-up$")
FAILURE = "Something went wrong."
CHANGED = "The chat has changed in the meantime, so nothing was replaced."
PHOTO = (ROOT / "docs/dev.png").read_bytes()
TIMEOUT_MS = DEADLINE_S * 1000

both_versions = pytest.mark.parametrize("build", ["ai-7", "ai-6"])
version_6_in_soaks = pytest.mark.parametrize("build", ["ai-7", pytest.param("ai-6", marks=pytest.mark.soak)])


def recipe_with(text):
    recipes = [*re.findall(r"(?s)```jsx\n(.*?)```", MANUAL), (ROOT / "examples/assistant_ui/Chat.jsx").read_text()]
    [recipe] = (code for code in recipes if text in code)
    return recipe.replace('"http://localhost:8000', 'new URL(testApi).origin + "').replace("support", "keeping")


def build_into(site, build):
    versions = json.loads((EXAMPLE / "package.json").read_text())["dependencies"] | OVERRIDES[build]
    packages = [f"{name}@{version}" for name, version in versions.items()]
    installed = node_modules("-".join(["react-chat", *versions.values()]), packages)
    folder = site / build
    shutil.copytree(EXAMPLE, folder, ignore=shutil.ignore_patterns("node_modules", "dist"))
    (folder / "node_modules").symlink_to(installed)
    (folder / "settings.js").write_text(SETTINGS)
    if build in RECIPES:
        (folder / "Chat.jsx").write_text(recipe_with(RECIPES[build]))
        shutil.copy(Path(__file__).with_name("assistant_ui_page.jsx"), folder / "page.jsx")
    elif build == "plain-client":
        (folder / "page.jsx").write_text(recipe_with("DefaultChatTransport") + RENDER_PAGE.replace("Page", "Chat"))
    elif build == "next-page":
        shutil.copy(Path(__file__).with_name("next_router.jsx"), folder)
        (folder / "Chat.jsx").write_text(recipe_with("// Chat.jsx"))
        page = re.sub(r'"next/\w+"', '"./next_router.jsx"', recipe_with("// app/page.jsx"))
        (folder / "page.jsx").write_text(page + RENDER_PAGE)
    subprocess.run([require_tool("npm"), "run", "--silent", "build"], cwd=folder, check=True)


async def respond(turn):
    """Adds a few scripts to the shop's."""
    command, _, argument = turn.input.text.partition(" ")
    if command == "say":
        await turn.emit(TextDelta(argument))
        return argument
    if command == "cut":
        return TurnResponse(argument, cut_off=True)
    if command == "cite":
        return TurnResponse("Send it to:\nThe Shop\n1 Main Street", citations=SOURCES)
    if command == "both":
        return TurnResponse(requests=tuple(InputRequest(name, "approval", f"Buy {name}?") for name in ("tea", "rum")))
    if turn.input.answers is not None and "tea" in turn.input.answers:
        return json.dumps(dict(sorted(turn.input.answers.items())))
    if command == "late":
        is_approved = await ask("Pay?", kind="approval")
        await turn.emit(CustomEvent("begun"))
        await shop.think_until(turn, Path(argument))
        return "Paid." if is_approved else "Not paid."
    return await shop.respond(turn)


def user_of(request):
    token = request.headers["authorization"].removeprefix("Bearer ")
    return None if token == "expired" else token


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    """The pages, the server and its worker. "plain" can't keep a turn, and "support" is left to the example."""
    folder = tmp_path_factory.mktemp("react")
    async with new_cluster() as cluster, running(StaticFiles(directory=folder, html=True)) as origin:
        worker = await cluster.host(state=f"sqlite:///{folder}/state.db", drain_timeout_s=0.1)
        await host(worker, PlainAgent(respond), adapter=PlainAdapter, answer_timeout_s=NEVER_S)
        await host(worker, PlainAgent(respond, "keeping"), adapter=KeepingAdapter, max_replaceable=3)
        names = ["support", "plain", "keeping"]
        app = create_app(worker, conversations=names, authenticate=user_of, allowed_origins=[origin])
        async with running(app) as server, async_playwright() as playwright:
            browser = await launch_chromium(playwright)
            yield SimpleNamespace(
                folder=folder, cluster=cluster, worker=worker, origin=origin, server=server, browser=browser
            )
            await browser.close()


@pytest_asyncio.fixture(loop_scope="module")
async def ann(site, build):
    if not (site.folder / build).exists():
        await asyncio.to_thread(build_into, site.folder, build)
    async with await site.browser.new_context(viewport={"width": 1280, "height": 800}) as context:
        context.set_default_timeout(TIMEOUT_MS)
        customer, errors = Customer(site, build, context), []
        context.on("weberror", lambda error: errors.append(error.error.stack))
        yield customer
    assert errors == []


class Customer:
    def __init__(self, site, build, context):
        self.site, self.context, self.name = site, context, secrets.token_hex(4)
        self.url = f"{site.origin}/{build}/dist/"

    def chat(self, agent, chat_id="c"):
        return Conversation(self.site.worker, agent, user_key(self.name, chat_id))

    async def open(self, agent):
        page = await self.context.new_page()
        await page.add_init_script(f"testApi = '{self.site.server}/ai-sdk/{agent}'; testUser = '{self.name}'")
        tab = Tab(page)
        await tab.visit(f"{self.url}?chat=c")
        return tab


class Tab:
    def __init__(self, page):
        self.page, self.input = page, page.get_by_label("Message", exact=True)
        self.requests = set()
        """Those that are under way."""
        # Playwright can't wrap a built-in method.
        page.on("request", lambda request: self.requests.add(request))  # noqa: PLW0108
        for end in ("requestfinished", "requestfailed"):
            page.on(end, lambda request: self.requests.discard(request))  # noqa: PLW0108

    async def visit(self, url):
        await self.page.goto(url)
        await self.input.wait_for()

    async def set_hidden(self, is_hidden):
        """A headless browser hides no tab. This one still takes clicks, like a tab that hasn't caught up yet."""
        await self.page.evaluate(
            """value => {
              Object.defineProperty(document, "hidden", {value, configurable: true});
              document.dispatchEvent(new Event("visibilitychange"));
            }""",
            is_hidden,
        )
        if is_hidden:  # the page may be about to reload for an earlier change
            await self.page.evaluate("new Promise(requestIdleCallback)")
            await eventually(lambda: not self.requests)

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True)

    async def click(self, name):
        await self.button(name).click()

    async def send(self, text, button="Send"):
        await self.input.fill(text)
        await self.click(button)

    async def begin_edit(self, text):
        await self.page.locator(".user", has_text=text).get_by_role("button", name="Edit").click()

    async def edit(self, old, new):
        await self.begin_edit(old)
        await self.send(new, "Save")

    async def shows(self, *texts, busy=False, alert=None):
        """Waits until these are all the texts of the chat, apart from calls and requests."""
        shown = self.page.locator(f"[aria-busy={json.dumps(busy)}] .text")
        await expect(shown).to_have_text(list(texts), timeout=TIMEOUT_MS)
        await expect(self.page.locator("[role=alert] p")).to_have_text([alert] if alert else [], timeout=TIMEOUT_MS)
        assert not re.search(r'\{"(?!rum)|operator', await self.page.locator("body").inner_text())

    async def has_paragraphs(self, *texts):
        await expect(self.page.locator("p")).to_have_text(list(texts), timeout=TIMEOUT_MS)

    async def notes(self, text):
        await self.page.get_by_text(text, exact=True).wait_for()

    async def has_draft(self, text):
        await expect(self.input).to_have_value(text, timeout=TIMEOUT_MS)

    async def lists(self, *titles):
        await expect(self.page.locator("nav li a")).to_have_text(list(titles), timeout=TIMEOUT_MS)

    async def hold_messages(self):
        """Returns a queue of the requests that carry messages or answers, which wait for the test."""
        held = asyncio.Queue()
        await self.page.route(re.compile(r"/ai-sdk/\w+$"), held.put)
        return lambda: within(held.get())

    @contextlib.asynccontextmanager
    async def reloading(self):
        """Waits until the page has read its history again, and has had the time to show it."""
        async with self.page.expect_request_finished(lambda request: re.search(r"/ai-sdk/\w+/c$", request.url)):
            yield
        await self.page.evaluate("new Promise(requestIdleCallback)")


def refunded(order):
    return re.compile(rf"^Order {order} is refunded, with the receipt \w{{6}}\.$")


@pytest.mark.parametrize("build", ["plain-client"])
async def test_plain_client_continues_a_conversation(ann):
    await ann.context.set_extra_http_headers({"authorization": f"Bearer {ann.name}"})
    tab = await ann.open("keeping")
    await tab.input.press_sequentially("Hello\n")
    await tab.has_paragraphs("Hello", "Turn 1")
    await tab.input.press_sequentially("Again\n")
    await tab.has_paragraphs("Hello", "Turn 1", "Again", "Turn 2")


@pytest.mark.parametrize("build", ["next-page"])
async def test_page_for_nextjs_switches_chats_reloads_and_stops(ann, gate):
    tab = await ann.open("keeping")
    await tab.visit(ann.url)
    await tab.send("say one")
    await tab.lists("say one")
    await tab.click("New chat")
    await tab.has_paragraphs()
    await tab.send("say two")
    await tab.lists("say two", "say one")
    await tab.page.get_by_role("link", name="say one").click()
    await tab.has_paragraphs("say one", "one")

    async with tab.page.expect_response("**/ai-sdk/keeping"):
        await tab.send(f"wait {gate}")
    await tab.page.reload()
    await tab.lists("say two", "say one")
    await tab.click("Stop")
    await tab.send("crash")
    await tab.button("Retry").wait_for()


@pytest.mark.parametrize("build", ["next-page"])
async def test_page_for_nextjs_returns_to_a_running_answer_more_often_than_a_browser_has_connections(ann, gate):
    tab = await ann.open("keeping")
    await tab.visit(ann.url)
    async with tab.page.expect_response("**/ai-sdk/keeping"):
        await tab.send(f"wait {gate}")
    for _ in range(7):
        await tab.click("New chat")
        await tab.has_paragraphs()
        async with tab.page.expect_response("**/stream"):
            await tab.page.get_by_role("link", name=re.compile(r"^(wait |Untitled)")).click()
    await tab.click("Stop")
    await tab.lists(re.compile(r"^wait "))  # the title cuts off a long path


@version_6_in_soaks
async def test_example_outlasts_reloads_and_failures_and_pays_once(site, ann, gate):
    pytest.importorskip("pydantic_ai")
    # One story, because each worker takes seconds to start.
    async with programs() as launch:

        async def start_worker():
            cluster = {"cluster": site.cluster.name, "discovery": "none", "seeds": site.cluster.endpoints()}
            state = f"sqlite:///{site.folder}/state.db"
            program = await launch("react_chat_worker", gate=str(gate), state=state, **cluster)
            assert (await program.report("printed"))["line"].endswith(f"kill -9 {program.pid}")
            await within(site.worker.wait_for_agents("support"))
            return program

        doomed = await start_worker()
        tab = await ann.open("support")
        await tab.click("Hello")
        await tab.shows("Hello", BEGINNING, busy=True)
        await tab.page.reload()
        await tab.shows("Hello", BEGINNING, busy=True)
        doomed.kill()
        survivor = await start_worker()
        gate.touch()
        await tab.shows("Hello", GREETED)

        gate.unlink()
        await tab.send("Again")
        earlier = ["Hello", GREETED, "Again", BEGINNING]
        await tab.shows(*earlier, busy=True)
        await tab.click("Stop")
        await tab.notes("Stopped")
        await tab.shows(*earlier)

        await tab.send("Refund order 1200")
        await tab.notes("Waiting for our team")
        assert await tab.button("Approve").count() == 0
        chat = ann.chat("support")
        await chat.answer({(await chat.pending())[0].id: True}, user=User("meg", groups=["managers"]))
        await tab.shows(*earlier, "Refund order 1200", refunded(1200))

        await tab.page.get_by_role("link", name="New chat").click()
        await tab.shows()
        await tab.send("Refund order 13")
        await tab.button("Approve").wait_for()
        await tab.page.reload()
        await tab.click("Approve")
        await tab.shows("Refund order 13", alert=FAILURE)
        await tab.click("Retry")
        await tab.shows("Refund order 13", refunded(13))

        await tab.edit("Refund order 13", "A refund")
        await tab.click("Cancel")
        await tab.has_draft("A refund")
        await tab.shows("Refund order 13", refunded(13))
        await tab.edit("Refund order 13", "A refund")
        await tab.click("Replace")
        await tab.page.get_by_label("Answer").fill("17")
        await tab.click("Reply")
        await tab.click("Approve")
        await tab.shows("A refund", refunded(17))
        payments = [report["line"] for report in await survivor.all_reports("printed", 3)]
        assert payments == [f"Paying for order {order}" for order in (1200, 13, 17)]

        await tab.send("Track my parcel")
        await tab.notes("Good news: it arrives today.")
        await expect(tab.page.get_by_label("Notice")).to_have_text(re.compile(r"^The carrier .* delivery\.$"))
        await survivor.stop()


@both_versions
async def test_page_recovers_from_failed_requests_and_an_early_stop(ann, gate):
    tab = await ann.open("plain")
    await tab.page.evaluate("sessionStorage.token = 'expired'")
    await tab.page.reload()
    await tab.shows(alert="We couldn't load this chat.")
    await tab.page.evaluate("sessionStorage.clear()")
    await tab.click("Retry")

    next_held = await tab.hold_messages()
    await tab.send("Hi")
    lost = await next_held()
    await lost.fetch()  # the turn runs, but its response is lost
    await lost.abort()
    await tab.click("Retry")
    await (await next_held()).continue_()
    await tab.shows("Hi", "Turn 1")

    await tab.send("say unsent")
    await (await next_held()).abort()
    await ann.chat("plain").send("say meanwhile")
    await ann.chat("plain").update(title="Changed")
    await tab.lists("Changed")
    await tab.shows("Hi", "Turn 1", "say unsent", alert=FAILURE)
    await tab.click("Retry")
    await (await next_held()).continue_()
    await tab.shows("Hi", "Turn 1", "say meanwhile", "meanwhile", "say unsent", "unsent")

    await tab.send(f"wait {gate}")
    await tab.click("Stop")
    await (await next_held()).continue_()
    await tab.notes("Stopped")


@both_versions
async def test_stale_tab_replaces_nothing_and_keeps_the_text(ann):
    for word in ("one", "two", "three", "four"):
        await ann.chat("keeping").send(f"say {word}")
    tab, stale = await ann.open("keeping"), await ann.open("keeping")
    await expect(tab.button("Edit")).to_have_count(3)
    await stale.set_hidden(True)
    await tab.input.fill("a draft")
    await tab.edit("say two", "say 2")
    await tab.shows("say one", "one", "say 2", "2")
    await tab.has_draft("a draft")
    await tab.send("say five")
    current = ["say one", "one", "say 2", "2", "say five", "five"]
    await tab.shows(*current)

    await stale.edit("say two", "say stale")
    await stale.shows(*current, alert=CHANGED)
    await stale.has_draft("say stale")

    await tab.page.get_by_label("Assistant").filter(has_text="2").get_by_text("Regenerate").click()
    await tab.shows(*current[:4])
    await stale.set_hidden(False)
    await stale.shows(*current[:4], alert=CHANGED)

    await tab.send("say five")
    await tab.shows(*current)
    next_held = await tab.hold_messages()
    await tab.edit("say 2", "say II")
    await (await next_held()).abort()
    await tab.click("Retry")  # the page no longer has the message that `through` names
    await (await next_held()).continue_()
    await tab.shows("say one", "one", "say II", "II")


@version_6_in_soaks
async def test_typing_dismisses_an_approval(ann):
    tab = await ann.open("keeping")
    await tab.send("refund")
    await tab.button("Approve").wait_for()
    await tab.send("say no")
    await tab.shows("refund", "say no", "no")
    assert await tab.button("Approve").count() == 0


@version_6_in_soaks
async def test_change_spares_an_unsent_decision_a_draft_an_edit_and_retry(ann):
    tab, chat = await ann.open("keeping"), ann.chat("keeping")
    await tab.send("both")
    await tab.page.get_by_label("Buy tea?").get_by_text("Decline").click()
    await tab.input.fill("a draft")
    async with tab.reloading():
        await chat.update(title="Drinks")
        await tab.lists("Drinks")
    await tab.click("Approve")
    bought = ["both", '{"rum": true, "tea": false}']
    await tab.shows(*bought)
    await tab.has_draft("a draft")

    await tab.begin_edit("both")
    await tab.input.fill("say edited")
    await chat.send("say news", notice=True)
    await tab.shows(*bought, "say news", "news")
    await tab.click("Save")
    await tab.shows(*bought, "say news", "news", alert=CHANGED)
    await tab.has_draft("say edited\na draft")
    assert await tab.page.get_by_label("Notice").get_by_role("button").count() == 0

    await tab.send("crash")
    await tab.button("Retry").wait_for()
    async with tab.reloading():
        await chat.update(title="Crashed")
        await tab.lists("Crashed")
    await tab.shows(*bought, "say news", "news", "crash", "Well", alert=FAILURE)
    await tab.send("say on")
    await tab.shows(*bought, "say news", "news", "say on", "on")


@pytest.mark.parametrize("build", ["ai-7"])
async def test_phone_shows_files_and_markdown_and_renames_and_deletes(ann):
    await ann.chat("plain", "other").send("say other")
    tab = await ann.open("plain")
    await tab.page.set_viewport_size({"width": 390, "height": 800})
    photo = {"name": "dev.png", "mimeType": "image/png", "buffer": PHOTO + bytes(1 << 20)}  # too large to embed
    await tab.page.locator("[type=file]").set_input_files(photo)
    await tab.button("Remove dev.png").wait_for()
    await tab.input.fill("say **bold** <b>raw</b> ![](/secret) [link](javascript:void(0))")
    await tab.input.press("Enter")
    await tab.page.wait_for_function("document.querySelector('img[src^=blob]')?.naturalWidth")
    answer = await tab.page.locator(".assistant .text").inner_html()
    assert answer == "<p><strong>bold</strong> &lt;b&gt;raw&lt;/b&gt;  link</p>"
    assert await tab.page.evaluate("document.documentElement.scrollWidth") == 390
    assert await contrast_violations(tab.page) == []

    await tab.click("Chats")
    await tab.page.get_by_role("button", name="Rename say **bold").click()
    await tab.page.keyboard.type("Photo\n")
    await tab.lists("Photo", "say other")
    await tab.click("Chats")
    await tab.click("Delete Photo")
    await tab.click("Delete")
    await tab.lists("say other")
    await tab.shows()
    assert await ann.chat("plain").history() == []


@pytest.mark.soak
@both_versions
async def test_answer_that_comes_too_late_shows_the_response_that_is_under_way(ann, gate):
    chat = ann.chat("plain")
    [request] = (await chat.send(f"late {gate}", user=ann.name)).requests
    tab = await ann.open("plain")
    await tab.set_hidden(True)
    expiry = await chat.submit(answers={request.id: {"approved": False, "reason": "expired"}}, user=ann.name)
    async with contextlib.aclosing(expiry.parts()) as parts:
        await within(anext(parts))
    async with tab.page.expect_request("**/stream"):
        await tab.click("Approve")
    gate.touch()
    await tab.shows(f"late {gate}", "Not paid.", alert="That request has expired, or was answered elsewhere.")


@pytest.mark.soak
@both_versions
async def test_reply_to_a_question_that_is_gone_returns_to_the_input_box(ann):
    await ann.chat("plain").send("ask", user=ann.name)
    tab = await ann.open("plain")
    await tab.set_hidden(True)
    await ann.chat("plain").dismiss()
    await tab.page.get_by_label("Answer").fill("Ann")
    await tab.click("Reply")
    await tab.has_draft("Ann")
    await tab.notes("Not answered")


@pytest.mark.soak
@both_versions
async def test_page_catches_up_once_it_can_reach_the_server_again(ann):
    tab = await ann.open("plain")
    await tab.set_hidden(True)
    await tab.page.route("**/events", lambda route: route.abort(), times=2)
    await tab.page.route("**/ai-sdk/plain/c", lambda route: route.abort(), times=1)
    await ann.chat("plain").send("say missed")
    await tab.set_hidden(False)
    await tab.shows("say missed", "missed")


@pytest.mark.soak
@pytest.mark.parametrize("build", ["assistant-ui"])
async def test_recipe_for_assistant_ui_edits_dismisses_and_recovers_from_refusals(ann):
    tab, chat = await ann.open("keeping"), ann.chat("keeping")
    await tab.send("say one")
    await tab.shows("say one", "one")
    await tab.send("refund")
    await tab.button("Approve").wait_for()
    await tab.send("say no")
    await tab.shows("say one", "one", "refund", "say no", "no")

    async def edit(old, new):
        await tab.begin_edit(old)
        await tab.page.get_by_label("Edited").fill(new)
        await tab.click("Save")

    await edit("say no", "refund again")
    await tab.click("Approve")
    refund = ["say one", "one", "refund", "refund again", "Refunded."]
    await tab.shows(*refund)
    tab.page.on("dialog", lambda dialog: dialog.accept())
    next_held = await tab.hold_messages()
    await edit("say one", "say 1")
    await (await next_held()).continue_()
    forced = await next_held()
    await tab.shows("say 1", busy=True)  # the reload after the refusal must not bring the old messages back
    await forced.continue_()
    await tab.page.unroute_all()
    await tab.shows("say 1", "1")

    await chat.send("say two")
    await tab.shows("say 1", "1", "say two", "two")
    await tab.button("Regenerate").first.click()
    await tab.shows("say 1", "1")
    assert [entry.text for entry in await chat.history() if not entry.cancelled] == ["say 1", "1"]

    await tab.set_hidden(True)
    await chat.send("say unseen")
    await edit("say 1", "say stale")
    await tab.shows("say 1", "1", "say unseen", "unseen", alert="The chat has changed, or waits for a decision.")
    await tab.has_draft("say stale")

    tab = await ann.open("plain")
    await tab.send("refund")
    await tab.button("Approve").wait_for()
    await tab.send("say no")
    await tab.has_draft("say no")
    await tab.click("Approve")
    await tab.shows("refund", "Refunded.")
    await tab.send("crash")
    await tab.page.get_by_text(FAILURE).wait_for()


@pytest.mark.soak
@pytest.mark.parametrize("build", ["assistant-ag-ui"])
async def test_recipe_for_assistant_ui_by_ag_ui_follows_changes_and_keeps_a_draft(ann):
    tab, chat = await ann.open("keeping"), ann.chat("keeping", "c1")
    await tab.send("refund")
    await tab.button("Decline").wait_for()
    await tab.input.fill("claim")
    await expect(tab.button("Send")).to_be_disabled()
    await tab.click("Decline")
    await tab.shows("refund", "Declined.")
    await tab.click("Send")
    await tab.shows("refund", "Declined.", "claim")
    await tab.input.fill("a draft")
    await chat.answer({(await chat.pending())[0].id: True}, user=User("meg", groups=["managers"]))
    await tab.shows("refund", "Declined.", "claim", f"Paid to {ann.name}.")
    await tab.has_draft("a draft")
    await tab.click("Send")
    await tab.shows("refund", "Declined.", "claim", f"Paid to {ann.name}.", "a draft", "Turn 3")


@pytest.mark.soak
@both_versions
async def test_page_retries_its_last_message_although_an_earlier_decision_was_lost(ann):
    tab = await ann.open("keeping")
    await tab.send("refund")
    await tab.button("Approve").wait_for()
    next_held = await tab.hold_messages()
    await tab.click("Approve")
    await (await next_held()).abort()
    await tab.button("Retry").wait_for()
    await tab.send("say later")
    await (await next_held()).abort()
    await tab.click("Retry")
    retried = await next_held()
    assert retried.request.post_data_json["messageId"] == retried.request.post_data_json["messages"][0]["id"]
    await retried.continue_()
    await tab.shows("refund", "say later", "later")


@version_6_in_soaks
async def test_answer_that_is_cut_off_says_so_also_after_a_reload(ann):
    tab = await ann.open("keeping")
    await tab.send("cut unless")
    await tab.page.get_by_text("Cut off at the length limit").wait_for()
    await tab.page.reload()
    await tab.page.get_by_text("Cut off at the length limit").wait_for()


@version_6_in_soaks
async def test_answer_has_its_line_breaks_and_its_sources_also_after_a_reload(ann):
    tab = await ann.open("keeping")
    await tab.send("cite")
    await expect_sources(tab.page)
    await ann.chat("keeping").send("say a\nb", notice=True)
    await tab.page.reload()
    await expect_sources(tab.page)
    texts = await tab.page.locator(".text").all_inner_texts()
    assert texts == ["cite", "Send it to:\nThe Shop\n1 Main Street", "say a\nb", "a\nb"]


@pytest.mark.parametrize("build", ["ai-7"])
async def test_double_click_on_approve_decides_one_of_two_requests(ann):
    tab = await ann.open("keeping")
    await tab.send("both")
    await tab.page.get_by_label("Buy tea?").get_by_text("Approve").dblclick(delay=50)
    await tab.click("Decline")
    await tab.shows("both", '{"rum": false, "tea": true}')
