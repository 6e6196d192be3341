"""What the chat page shows of each framework's turns, and what it lets a person do with them. One server serves all."""

import asyncio
import json
import re
import uuid
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import async_playwright, expect

from tests.integration.devserver.projects import dev_project
from tests.integration.devserver.test_chat_page import MARKUP, Developer
from tests.support.accessibility import contrast_violations
from tests.support.browsers import launch_chromium
from tests.support.timeouts import DEADLINE_S

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

MARKDOWN = """# Stock
> Two **sea stories** &amp; `one` [atlas](https://example.test/a)

| Title | Year |
|---|--:|
| Salt | 1987 |

```python
print("<b>")
```"""


class Reader(Developer):
    def __init__(self, page, project):
        super().__init__(page)
        self.project = project
        self.box = page.get_by_label("Message", exact=True)

    async def open(self, name):
        """Returns the new conversation's id."""
        conversation = uuid.uuid4().hex
        await self.page.goto(f"{self.project.url}#chat={name}&id={conversation}")
        await expect(self.page.locator(".log .empty")).to_contain_text(name)
        return conversation

    async def sees(self, *lines):
        """Speakers, their texts and the names of their tools, once the turn has ended."""
        await expect(self.page.get_by_role("button", name=re.compile("Regenerate|Retry"))).to_be_visible()
        await expect(self.page.locator(".speaker, .message.agent, .tool b")).to_have_text(list(lines))

    async def replace_worker(self):
        starts = self.project.output.count("ready")
        self.project.edit("app.py", "import asyncio\n", "import asyncio\n\n")
        await self.project.printed("ready", starts + 1)

    async def clipboard(self):
        return await self.page.evaluate("navigator.clipboard.readText()")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served(tmp_path_factory):
    async with dev_project(tmp_path_factory.mktemp("teams")) as project, async_playwright() as playwright:
        project.environment["LANGSMITH_TRACING"] = "false"
        project.write("app.py", Path(__file__).with_name("teams.py").read_text())
        launch = launch_chromium(playwright)
        browser, _ = await asyncio.gather(launch, project.start())
        (await project.http.get("/healthz")).raise_for_status()  # once the application runs
        yield project, browser
        await browser.close()


@pytest_asyncio.fixture(loop_scope="module")
async def reader(served):
    project, browser = served
    expect.set_options(timeout=1_000 * DEADLINE_S)
    problems = []
    async with await browser.new_context(permissions=["clipboard-read", "clipboard-write"]) as context:
        page = await context.new_page()
        page.set_default_timeout(1_000 * DEADLINE_S)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("request", lambda sent: sent.url.startswith((project.url, "data:")) or problems.append(sent.url))
        yield Reader(page, project)
    for switch in ("paused", "unfinished", "broken"):
        (project.folder / switch).unlink(missing_ok=True)
    assert problems == []


async def test_markdown_is_rendered_and_can_be_copied(reader):
    await reader.open("script")
    await reader.say(MARKDOWN)
    answer = reader.page.locator(".message.agent")
    await expect(answer.locator("h3, strong, td, pre")).to_have_text(
        ["Stock", "sea stories", "Salt", "1987", 'print("<b>")']
    )
    await expect(answer.locator("blockquote")).to_have_text("Two sea stories & one atlas")
    await reader.button("Copy code").click()
    assert await reader.clipboard() == 'print("<b>")'
    await reader.button("Copy").click()
    assert await reader.clipboard() == MARKDOWN


async def test_html_stays_text_and_only_a_click_leaves_the_site(reader):
    inert = "<img src=x onerror=alert(1)> [a](javascript:alert(1)) [b](/approvals) [c](//example.test) ![d](/healthz)"
    await reader.open("script")
    await reader.say(f"{inert} [e](data:image/png;base64,AA) [f](mailto:ann@example.test) ![g](https://example.test/g)")
    await reader.sees("script", f"{inert} e f Image: g")
    links = await reader.page.locator(".message a").evaluate_all("links => links.map(link => link.href)")
    assert links == ["mailto:ann@example.test", "https://example.test/g"]
    await expect(reader.page.locator("img")).to_have_count(0)


CLERK = ["clerk", "Let me count.", "count", "We have 3."]


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("desk", ["desk", "The east wing is closed.", "reserve", "It is reserved."]),
        (
            "poets",
            ["writer", "Roses are red.", "critic", "Too plain.", "writer", "Roses are blue.", "critic", "APPROVE"],
        ),
        ("clerk", CLERK),
        ("sequence", [*CLERK, "buyer", "Order more."]),
        ("reverse", ["buyer", "Order more.", *CLERK]),
    ],
)
async def test_all_that_was_said_stays_and_the_server_has_it_after_a_reload(reader, name, lines):
    await reader.open(name)
    await reader.say("Go")
    await reader.sees(*lines)
    await reader.page.reload()
    await reader.sees(*lines)


SCRIBE = ["scribe", "Reasoning", "We open at nine.", "save_note", "Noted."]


async def test_answer_before_a_tool_call_is_there_after_a_restart_in_another_profile(reader):
    await reader.open("scribe")
    await reader.say("When?")
    await reader.sees(*SCRIBE)
    await reader.replace_worker()
    async with await reader.page.context.browser.new_context() as profile:
        page, urls = await profile.new_page(), []
        page.on("request", lambda sent: urls.append(sent.url))
        await page.goto(reader.page.url)
        await Reader(page, reader.project).sees(*SCRIBE)
        await expect(page.locator(".tool.done summary")).to_contain_text("abridged")
        await expect(page.locator(".reasoning p")).to_have_text("Let me see. When?")
        await expect(page.locator(".reasoning p")).to_be_hidden()
        await check_appearance(page)
    assert [url for url in urls if "/turns/" in url] == []


async def test_reasoning_streams_as_plain_text_into_a_folded_block_that_the_keyboard_opens(reader):
    summary, text = reader.page.locator(".reasoning summary"), reader.page.locator(".reasoning p")
    await reader.open("scribe")
    (reader.project.folder / "paused").touch()
    await reader.say(MARKUP)
    await expect(summary.locator("> *")).to_have_text(["Reasoning", MARKUP, "thinking"])
    await expect(text).to_be_hidden()
    await summary.press("Enter")
    (reader.project.folder / "paused").unlink()
    await reader.sees(*SCRIBE)
    await expect(summary).to_be_focused()
    await expect(summary).not_to_contain_text("thinking")
    await expect(text).to_be_visible()
    await expect(text).to_have_text(f"Let me see. {MARKUP}")


@pytest.mark.parametrize("is_stopped", [False, True], ids=["finished", "stopped"])
async def test_opened_blocks_stay_open_when_the_turn_ends(reader, is_stopped):
    await reader.open("scribe")
    (reader.project.folder / "unfinished").touch()
    await reader.say("When?")
    await reader.reads("Noted.")
    for summary in await reader.page.locator(".tool summary").all():
        await summary.click()
    if is_stopped:
        await reader.button("Stop").click()
    else:
        (reader.project.folder / "unfinished").unlink()
    await expect(reader.button("Regenerate")).to_be_visible()
    await expect(reader.page.locator(".tool[open] b")).to_have_text(["Reasoning", "save_note"])
    await reader.sees(*SCRIBE)


async def test_progress_ends_with_the_turn_while_the_latest_state_and_the_scroll_position_stay(reader):
    page = reader.page
    state, line = page.locator(".tool", has_text="shared state"), page.get_by_text("Shelf 25")
    await reader.open("stock")
    (reader.project.folder / "paused").touch()
    await reader.say("Count")
    await expect(state).to_contain_text('{"counted":2}')
    await expect(page.locator(".custom")).to_have_text(["Counting"])
    await state.locator("summary").click()
    await line.evaluate("line => line.scrollIntoView()")
    position = await line.bounding_box()
    (reader.project.folder / "paused").unlink()
    await expect(reader.button("Regenerate")).to_be_visible()
    await expect(page.locator(".custom")).to_have_count(0)
    await expect(state.locator("pre")).to_be_visible()
    assert await line.bounding_box() == pytest.approx(position, abs=1)


async def test_page_stores_no_transcript(reader):
    await reader.open("script")
    await reader.say("Hello")
    await reader.sees("script", "Hello")
    assert await reader.page.evaluate("Object.keys(localStorage)") == []


@pytest.mark.parametrize("name", ["panel", "meeting"])
async def test_each_agent_of_an_orchestration_is_shown_once(reader, name):
    await reader.open(name)
    await reader.say("Go")
    await expect(reader.button("Regenerate")).to_be_visible()
    for text in ("Let me count.", "We have 3.", "Order more."):
        await expect(reader.messages.filter(has_text=text)).to_have_text([text])


async def test_graph_is_shown_once_although_its_worker_is_replaced_during_the_turn_and_after_it(reader):
    said = reader.page.locator(".message.agent")
    expected = ["Begin.", "Draw.", "Tea is cheap.", "Tea stains."]  # a node has also streamed a draft
    await reader.open("debate")
    await reader.say("First")
    await expect(reader.button("Regenerate")).to_be_visible()
    assert sorted(await said.all_inner_texts()) == expected
    await expect(reader.page.locator(".speaker").first).to_have_text("chair")

    (reader.project.folder / "paused").touch()
    await reader.say("Second")
    await expect(said).to_have_count(8)
    await reader.box.fill("Third")
    await reader.replace_worker()
    (reader.project.folder / "paused").unlink()
    await expect(reader.button("Regenerate")).to_be_visible()
    await reader.page.reload()
    await expect(said).to_have_count(8)
    assert sorted(await said.all_inner_texts()) == sorted(2 * expected)
    await expect(reader.box).to_have_value("Third")


@pytest.mark.parametrize(
    ("streamed", "response", "lines"),
    [
        ([("a", "1"), ("b", "2"), ("a", "3")], "3", ["a", "1", "b", "2", "a", "3"]),
        ([("a", ""), ("a", "x"), ("b", ""), ("b", "y"), ("a", "z")], "xz y", ["a", "xz", "b", "y"]),
        ([("", "It is")], "It is late.", ["script", "It is late."]),
        ([("", "I'll search."), ("", "Found it.")], "Found it.", ["script", "I'll search.", "Found it."]),
        ([("", "It is -142")], "42", ["script", "42"]),
        ([("a", "No")], "Nobody came.", ["a", "No", "script", "Nobody came."]),
    ],
    ids=["turns", "at once", "cut off", "no boundary", "same end", "same start"],
)
async def test_response_is_shown_once_and_whole(reader, streamed, response, lines):
    await reader.open("script")
    await reader.button("Add data").click()
    await reader.page.get_by_label("Data as JSON").fill(json.dumps(streamed))
    await reader.say(response)
    await reader.sees(*lines)


async def test_failed_turn_keeps_its_text_until_it_is_tried_again(reader):
    conversation = await reader.open("script")
    (reader.project.folder / "broken").touch()
    await reader.project.put(f"script/{conversation}/turns/t", text="Hello", data=[["", "Hel"]])
    await reader.project.outcome(f"script/{conversation}/turns/t")
    await reader.page.reload()
    await reader.sees("script", "Hel")
    (reader.project.folder / "broken").unlink()
    await reader.button("Retry").click()
    await expect(reader.button("Regenerate")).to_be_visible()
    await reader.sees("script", "Hello")


async def test_steps_show_whole_json(reader):
    await reader.open("desk")
    await reader.say("Go")
    await expect(reader.button("Regenerate")).to_be_visible()
    await reader.button("Steps").click()
    step = reader.page.locator(".steps details", has_text="tool reserve")
    await step.locator("summary").click()
    [returned] = json.loads(await step.locator("pre").inner_text())["returned"]
    assert returned["return_value"] == {"title": "Atlas", "note": "long " * 200, "shelf": 7}


async def test_steps_are_a_tree_that_folds_what_has_finished(reader):
    page, paused = reader.page, reader.project.folder / "paused"
    labels = page.locator(".tree :is(.step, .group) > summary b")
    unfolded = ["delegate", "subgraph #1", "search", "GET /shelves/1", "subgraph #2", "search", "GET /shelves/1"]
    paused.touch()
    await reader.open("research")
    await reader.say("Count")
    await reader.button("Steps").click()
    await expect(labels).to_have_text(unfolded)
    paused.unlink()
    await expect(labels).to_have_text(["delegate", "report"])
    await expect(page.locator(".tree .step .gist")).to_have_text(["4 steps", "<b>Six</b> books."])
    first, second = [await bar.bounding_box() for bar in await page.locator(".tree .step .lane i").all()]
    assert first["x"] < second["x"]

    await reader.button("Expand all").click()
    await expect(labels).to_have_text([*unfolded, "report"])
    await page.locator(".tree .outcome summary").first.press("Enter")
    assert json.loads(await page.locator(".tree pre").inner_text()) == {"counted": 3}
    await page.set_viewport_size({"width": 360, "height": 700})
    assert await page.locator(".tree").evaluate("tree => tree.scrollWidth <= tree.clientWidth")


async def test_dashboard_finds_a_turn_by_its_words_and_shows_its_steps(reader):
    page, words = reader.page, f"Reserve <i>{uuid.uuid4().hex}</i>"
    await reader.open("desk")
    await reader.say(words)
    await expect(reader.button("Regenerate")).to_be_visible()
    await page.goto(await page.get_by_role("link", name="Dashboard").evaluate("link => link.href") + "#list=runs")
    await page.get_by_label("Contains").fill(words.upper())
    await expect(page.locator(".runs tbody tr")).to_have_text([re.compile(r"succeeded\s*[\d.]+ m?s\s*100 in, \d+ out")])
    await page.get_by_role("link", name=words).click()
    await expect(page.locator(".tree .step b")).to_have_text(["model", "tool reserve", "model #2"])
    await expect(page.locator(".tree .gist").last).to_have_text("It is reserved.")


async def test_edit_replaces_the_last_message_and_leaves_the_draft(reader):
    await reader.open("desk")
    await reader.say("Reserve the altas")
    await expect(reader.button("Edit")).to_be_visible()
    await reader.box.fill("And the globe")
    await reader.button("Edit").click()
    await reader.page.reload()
    await expect(reader.box).to_have_value("Reserve the altas")
    await reader.say("Reserve the atlas")
    await reader.button("Send anyway").click()  # its tool has run
    await expect(reader.box).to_have_value("And the globe")
    await expect(reader.button("Regenerate")).to_be_visible()
    await expect(reader.messages).to_have_text(["Reserve the atlas", "The east wing is closed.", "It is reserved."])


async def test_conversation_is_renamed_in_the_list(reader):
    conversation = await reader.open("script")
    await reader.say("Name me")
    await reader.button("Rename Name me").click()
    await reader.page.keyboard.type("<b>Tea</b>")
    await reader.page.keyboard.press("Enter")
    await expect(reader.page.get_by_role("link", name="<b>Tea</b>")).to_be_visible()
    assert (await reader.project.http.get(f"/conversations/script/{conversation}")).json()["title"] == "<b>Tea</b>"


async def test_deletion_leaves_nothing_on_the_server_or_in_the_browser(reader):
    conversation = await reader.open("desk")
    await reader.say("Forget this")
    await expect(reader.page.get_by_role("link", name="Forget this")).to_be_visible()
    await reader.box.fill("And this")
    reader.page.once("dialog", lambda dialog: dialog.accept())
    await reader.button("Delete conversation").click()
    await expect(reader.page.locator(".log .empty")).to_be_visible()
    await expect(reader.page.get_by_role("link", name="Forget this")).to_have_count(0)
    assert (await reader.project.http.get(f"/conversations/desk/{conversation}")).json()["history"] == []
    assert await reader.page.evaluate("localStorage.length") == 0


async def test_draft_with_a_file_survives_a_lost_connection_and_a_reload(reader):
    page = reader.page
    await reader.open("script")
    await page.get_by_label("Attach files").set_input_files({"name": "a.txt", "mimeType": "text/plain", "buffer": b"a"})
    await expect(reader.button("Remove a.txt")).to_be_visible()
    await page.context.set_offline(True)
    await reader.say("Still here")
    await expect(page.locator(".composer output")).to_contain_text("Not sent")
    await page.context.set_offline(False)
    await page.reload()
    await expect(reader.button("Remove a.txt")).to_be_visible()
    await reader.button("Send").click()
    await reader.sees("script", "Still here")
    await page.reload()
    await expect(reader.box).to_have_value("")


@pytest.mark.parametrize("is_edited", [False, True], ids=["unchanged", "edited"])
async def test_message_that_is_entered_while_the_conversation_loads_is_sent_once_unless_edited(reader, is_edited):
    may_load = asyncio.Event()

    async def delay(route):
        await may_load.wait()
        await route.continue_()

    await reader.page.route("**/dev/input/*", delay)
    await reader.page.goto(f"{reader.project.url}#chat=script&id={uuid.uuid4().hex}")
    await reader.box.fill("Early")
    for _ in range(2):
        await reader.page.keyboard.press("Enter")
    if is_edited:
        await reader.box.fill("Half a thou")
    may_load.set()
    if is_edited:
        await reader.say("Whole")
    await reader.sees("script", "Whole" if is_edited else "Early")
    await expect(reader.page.locator(".message.user")).to_have_count(1)


async def test_graph_without_messages_gets_a_form(reader):
    page, output = reader.page, reader.page.locator(".tool pre")
    await reader.open("blurbs")
    await page.get_by_label("title").fill("salt")
    await page.get_by_label("copies").fill("2")
    await page.get_by_label("cover").select_option("soft")
    await page.get_by_label("tags").fill('["sea"]')
    await page.reload()
    await reader.button("Send").click()
    book = {"title": "salt", "copies": 2, "cover": "soft", "tags": ["sea"], "blurb": "SALT"}
    assert json.loads(await output.inner_text()) == book

    await reader.button("Edit").click()
    await page.get_by_label("title").fill("tide")
    await page.keyboard.press("Enter")
    await expect(output).to_contain_text(["TIDE"])
    assert json.loads(await output.inner_text()) == {**book, "title": "tide", "blurb": "TIDE"}


async def test_approval_of_a_job_is_one_card_whose_buttons_send_a_bool(reader):
    page = reader.page
    await page.goto(f"{reader.project.url}#agent=shelf")
    for button, value in (("Approve", True), ("Decline", False)):
        await page.get_by_role("textbox", name="message").fill("atlas")
        await reader.button("Send").click()
        await expect(page.locator(".job footer").first).to_contain_text("waiting")
        await expect(page.locator(".request")).to_contain_text(["For librarians"])
        await expect(page.locator(".request")).to_have_count(1)
        await reader.button(button).click()
        await expect(page.locator(".job > pre").first).to_have_text(f"atlas: {value}")


async def test_burst_of_tokens_takes_one_layout_per_frame_and_parses_no_finished_message(reader):
    page = reader.page
    await reader.open("script")
    await reader.say("[An earlier link](https://example.test)")
    await reader.sees("script", "An earlier link")
    await page.evaluate("""async () => {
        const { Token } = (await import("./page/markdown-it.js")).default, attrGet = Token.prototype.attrGet;
        Object.assign(window, { links: 0, ticks: 0 });
        Token.prototype.attrGet = function (name) { return links++, attrGet.call(this, name); };
        (function tick() { ticks++; requestAnimationFrame(tick); })();
    }""")
    devtools = await page.context.new_cdp_session(page)
    await devtools.send("Performance.enable")
    await reader.button("Add data").click()
    await page.get_by_label("Data as JSON").fill(json.dumps([["", "word "]] * 800))
    await reader.say("The end.")
    await reader.reads("The end.")
    metrics = {one["name"]: one["value"] for one in (await devtools.send("Performance.getMetrics"))["metrics"]}
    assert metrics["LayoutCount"] < min(await page.evaluate("ticks") + 50, 400)
    assert await page.evaluate("links") == 0


async def test_page_has_enough_contrast_and_fits_a_phone(reader):
    page = reader.page
    await reader.open("script")
    await reader.say(f"{MARKDOWN}\n\n{'|Wide column' * 12}|\n{'|-' * 12}|")
    await expect(reader.button("Regenerate")).to_be_visible()
    (reader.project.folder / "broken").touch()
    await reader.say("Again")
    await expect(reader.button("Retry")).to_be_visible()
    await reader.button("Steps").click()
    await expect(page.locator(".steps a")).to_be_visible()
    await check_appearance(page)

    await page.goto(f"{reader.project.url}#agent=shelf")
    await page.get_by_role("textbox", name="message").fill("globe")
    await reader.button("Send").click()
    await expect(reader.button("Approve")).to_be_visible()
    await check_appearance(page)


async def check_appearance(page):
    for width in (360, 1200):
        await page.set_viewport_size({"width": width, "height": 1600})  # axe skips what is scrolled out of view
        assert await contrast_violations(page) == []
        assert await page.locator(".log, .panel").evaluate("area => area.scrollWidth - area.clientWidth") == 0
