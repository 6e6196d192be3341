"""The chat page of ``zmqagents dev``, in a real browser."""

import json
import re
from pathlib import Path

import pytest
from playwright.async_api import async_playwright, expect

from tests.support.browsers import launch_chromium
from tests.support.clusters import eventually
from tests.support.timeouts import DEADLINE_S

pytestmark = [pytest.mark.integration]

MARKUP = "<img src=x onerror=alert(1)><b>hi</b>"


class Developer:
    def __init__(self, page):
        self.page = page
        self.messages = page.locator(".message")

    def button(self, name):
        return self.page.get_by_role("button", name=name, exact=True).last

    async def say(self, text):
        await expect(self.button("Send")).to_be_enabled()
        await self.page.get_by_label("Message", exact=True).fill(text)
        await self.page.keyboard.press("Enter")

    async def reads(self, text):
        await expect(self.messages.last).to_have_text(text)


@pytest.fixture
def options():
    return []


@pytest.fixture
async def developer(project, options):
    project.write("app.py", Path(__file__).with_name("assistant.py").read_text())
    await project.start(*options)
    expect.set_options(timeout=1_000 * DEADLINE_S)
    problems = []
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)
        page = await browser.new_page()
        page.set_default_timeout(1_000 * DEADLINE_S)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("request", lambda sent: sent.url.startswith((project.url, "data:")) or problems.append(sent.url))
        await page.goto(project.url)
        yield Developer(page)
        await browser.close()
    assert problems == []


async def test_developer_chats_approves_and_fixes_a_bug_without_leaving_the_page(project, developer):
    page = developer.page
    paused = project.folder / "paused"
    paused.touch()
    await developer.say(MARKUP)
    await developer.reads("old:")
    await page.reload()
    await expect(developer.messages).to_have_text([MARKUP, "old:"])
    paused.unlink()
    await expect(page.locator(".tokens")).to_have_text(re.compile(r"[1-9]\d* tokens in, [1-9]\d* out"))
    await expect(developer.messages).to_have_text([MARKUP, f"old: {MARKUP}"])
    await expect(page.get_by_role("navigation").get_by_role("link").last).to_contain_text("<img")
    await expect(page.locator("img")).to_have_count(0)

    await page.get_by_label("Attach files").set_input_files(
        {"name": "a.txt", "mimeType": "text/plain", "buffer": b"tea"}
    )
    await expect(developer.button("Remove a.txt")).to_be_visible()
    await developer.say("Read it")
    await developer.reads("The file says tea")

    await developer.say("refund")
    await page.get_by_label("Answer").fill("damp")
    await page.keyboard.press("Enter")
    await expect(page.locator(".request p")).to_have_text("Refund 17, as it is damp?")
    await developer.button("Approve").click()
    await developer.reads("Refunded")
    await expect(developer.messages.nth(-2)).to_have_text("Approved by developer")

    await developer.say("price")
    await expect(page.locator(".failure")).to_contain_text(re.compile(r"KeyError: 17.*app\.py:\d+ in price", re.DOTALL))
    await project.printed(r"(?s)frames of libraries.*in price\n.*KeyError: 17")
    await page.reload()
    await developer.button("Steps").click()
    await expect(page.locator(".steps summary:has(.hot)").last).to_contain_text("tool price")

    paused.touch()
    await developer.say("Hello")
    await developer.button("Discard and send").click()
    await developer.reads("old:")
    project.edit("app.py", 'MODEL = "old"\nPRICES = {}', 'MODEL = "new"\nPRICES = {17: 12}')
    await developer.reads("new:")
    await developer.button("Stop").click()
    await expect(page.locator("article footer").last).to_contain_text("Stopped")
    paused.unlink()
    await developer.button("Regenerate").click()
    await developer.reads("new: Hello")
    await expect(page.locator(".message.user", has_text="Hello")).to_have_count(1)

    await developer.say("price")
    await developer.reads("It costs 12")
    await expect(page.locator(".tool").last).to_contain_text(re.compile(r'price\s*\{"order":17\}\s*done'))
    await developer.button("Regenerate").click()
    await expect(developer.button("Regenerate anyway")).to_be_visible()

    await page.get_by_role("link", name="cart").click()
    await page.get_by_label("tea").select_option("sencha")
    await page.get_by_label("grams").fill(str(2**53 + 1))
    await page.get_by_label("city").fill("Ulm")
    await page.get_by_label("notes").fill('["loose"]')
    await developer.button("Send").click()
    order = {"tea": "sencha", "grams": 2**53 + 1, "address": {"city": "Ulm"}, "gift": False, "notes": ["loose"]}
    assert json.loads(await page.locator(".job > pre").inner_text()) == order
    await page.get_by_label("grams").fill("0")
    await developer.button("Send").click()
    await expect(page.locator(".failure")).to_contain_text("ZeroDivisionError")


async def test_request_of_another_conversation_is_shown_apart_and_a_kept_turn_is_not_retried(project, developer):
    page = developer.page
    for reason in ("damp", "late"):
        await developer.button("New conversation").click()
        await expect(developer.messages).to_have_count(0)
        await developer.say("refund")
        await page.get_by_label("Answer").fill(reason)
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("log").locator(".request p")).to_have_text([f"Refund 17, as it is {reason}?"])
    await page.get_by_text("1 request from other conversations").click()
    other = page.locator(".elsewhere .request")
    await expect(other).to_contain_text(re.compile(r"For managers.* · support/.*damp", re.DOTALL))
    await other.get_by_role("button", name="Decline").click()
    await expect(other).to_have_count(0)
    await developer.button("Approve").click()
    await developer.reads("Refunded")

    (project.folder / "paused").touch()
    await developer.say("Hello")
    await developer.reads("old:")
    await developer.button("Stop").click()
    await expect(page.locator("article footer").last).to_contain_text("Stopped")
    dashboard = await page.get_by_role("link", name="Dashboard", exact=True).evaluate("link => link.href")
    await page.goto(f"{dashboard}#list=runs&state=cancelled")
    await expect(page.locator(".rows tbody tr")).to_contain_text(["Hello"])
    await expect(page.get_by_role("button", name="Retry")).to_have_count(0)


async def test_page_says_when_a_tool_may_have_had_its_effect_already(project, developer):
    page = developer.page
    await developer.say("ship")
    await developer.button("Dismiss").click()
    await developer.button("Regenerate").click()  # the tool had only asked
    (project.folder / "paused").touch()
    await developer.button("Approve").click()
    await eventually((project.folder / "shipping").exists)
    await developer.button("Stop").click()
    await developer.button("Regenerate").click()
    await expect(page.locator(".composer output")).to_contain_text("A tool was cut off")
    await developer.button("Regenerate anyway").click()
    (project.folder / "paused").unlink()
    await developer.button("Approve").click()
    await developer.reads("Shipped 17")

    await developer.say("refund")
    await page.get_by_label("Answer").fill("damp")
    await page.keyboard.press("Enter")
    (project.folder / "broken").touch()
    await developer.button("Approve").click()
    await expect(page.locator(".request .warning")).to_contain_text(re.compile("developer has answered true.*stands"))
    await expect(page.get_by_role("button", name="Decline")).to_have_count(0)
    (project.folder / "broken").unlink()
    await developer.button("Continue the turn").click()
    await developer.reads("Refunded")


@pytest.mark.parametrize("options", [["--user", "ann"]], ids=["ann"])
async def test_tools_work_for_the_given_user_whose_requests_the_developer_decides(project, developer):
    page = developer.page
    project.edit("app.py", '"Refunded" if', 'f"Refunded for {current_user()}" if')
    project.edit("app.py", "MODEL =", "from zmqagents import current_user\nMODEL =")
    await developer.say("refund")
    await page.get_by_label("Answer").fill("damp")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("log").locator(".request")).to_contain_text("For managers, from ann")
    await developer.button("Approve").click()
    await developer.reads("Refunded for ann")
    await developer.say("price")
    await expect(page.locator(".failure")).to_contain_text("KeyError: 17")

    await page.get_by_role("link", name="cart").click()
    await page.get_by_label("tea").select_option("sencha")
    await page.get_by_label("grams").fill("0")
    await page.get_by_label("city").fill("Ulm")
    await developer.button("Send").click()
    await expect(page.locator(".failure details")).to_contain_text("Traceback")


@pytest.mark.soak
async def test_page_shows_a_syntax_error_and_continues_at_phone_width_once_it_is_fixed(project, developer):
    page = developer.page
    await page.set_viewport_size({"width": 360, "height": 700})
    await developer.say("x" * 300)
    await developer.say("ship")
    await page.get_by_text("Edit the arguments").click()
    await page.get_by_label("Arguments").fill('{"order": 18}')

    project.edit("app.py", "PRICES = {}", "PRICES = {{")
    await expect(page.get_by_role("alert")).to_contain_text("SyntaxError")
    await developer.button("Approve").click()
    await expect(page.locator(".composer output")).to_contain_text("the application is not running", ignore_case=True)
    project.edit("app.py", "PRICES = {{", "PRICES = {}")
    await expect(page.get_by_role("alert")).to_have_count(0)
    await expect(page.locator(".composer output")).to_have_text("Waiting for your answer.")
    await developer.button("Approve").click()
    await developer.reads("Shipped 18")
    assert await page.evaluate("[document.body, document.querySelector('.log')].map(one => one.scrollWidth)") == [
        360,
        360,
    ]

    await developer.say("price")
    await expect(page.locator(".failure")).to_contain_text("KeyError")
    project.edit("app.py", "PRICES = {}", "PRICES = {17: 12}")
    await developer.button("Retry").click()
    await developer.reads("It costs 12")

    await developer.say("refund")
    await developer.button("Dismiss").click()
    await expect(developer.button("Send")).to_be_enabled()
    await developer.button("Menu").click()
    await developer.button("New conversation").click()
    await expect(developer.messages).to_have_count(0)
    await developer.button("Menu").click()
    await page.get_by_role("link", name="xxx").click()
    await expect(developer.messages.first).to_have_text("x" * 300)
    async with page.expect_popup() as opened:
        await page.get_by_role("link", name="Dashboard", exact=True).click()
    await expect((await opened.value).locator("body")).to_contain_text("support")


@pytest.mark.soak
async def test_edit_of_an_earlier_message_outlasts_its_worker_and_reaches_another_tab(project, developer):
    page, paused = developer.page, project.folder / "paused"
    project.edit("app.py", "host(runtime, agent)", "host(runtime, agent, max_replaceable=20)")
    for text in ("one", "two", "three"):
        await developer.say(text)
        await developer.reads(f"old: {text}")
    other = Developer(await page.context.browser.new_page(viewport={"width": 390, "height": 700}))
    await other.page.goto(page.url)
    await other.reads("old: three")

    paused.touch()
    await page.locator(".sent", has_text="two").get_by_role("button", name="Edit").click()
    await developer.say("2")
    await expect(developer.messages).to_have_text(["one", "old: one", "2", "old:"])
    for worker in project.workers():
        worker.kill()
    await page.reload()
    await expect(page.locator(".message.user")).to_have_text(["one", "2"])
    paused.unlink()
    for tab in (developer, other):
        await expect(tab.messages).to_have_text(["one", "old: one", "2", "old: 2"])


async def test_warning_of_a_turn_is_on_the_page(project, developer):
    warning = '    warn("tool-change-lost", "the parcel is lost")\n'
    project.edit("app.py", '    return f"Shipped {order}"', warning + '    return f"Shipped {order}"')
    project.edit(
        "app.py", "MODEL =", "from zmqagents.runtime.api.current_job import warn_of_tool_change as warn\nMODEL ="
    )
    await developer.say("ship")
    await developer.button("Approve").click()
    await expect(developer.page.locator(".warning")).to_contain_text("the parcel is lost")


async def test_warning_is_on_the_page_and_in_the_terminal_but_not_in_the_api(project, developer):
    waiting = """async with asyncio.TaskGroup() as group:
            heartbeat = group.create_task(asyncio.sleep(3_600))
            await wait_for_signal("go")
            heartbeat.cancel()
        return message"""
    shop = Path(__file__).with_name("parrot.py").read_text().replace("return message", waiting)
    project.write("shop.py", f"from zmqagents import wait_for_signal\n{shop}")
    project.edit("app.py", "tests.integration.devserver.parrot", "shop")
    url = "/agents/cart/default/jobs/o"
    order = {"tea": "sencha", "grams": 1, "address": {"city": "Ulm"}}
    headers = {"Idempotency-Key": "o", "Prefer": "respond-async"}
    (await project.http.post("/agents/cart/default/calls/Order", json=order, headers=headers)).raise_for_status()
    await developer.page.get_by_role("link", name="cart").click()
    await expect(developer.page.locator(".job footer")).to_contain_text("waiting")
    (await project.http.post(f"{url}/signals/go", json=True)).raise_for_status()
    warning = "beside an asyncio timer"
    await expect(developer.page.locator(".warning")).to_contain_text(warning)
    await project.printed(warning)
    for path in (f"{url}/events", url, "/agents/cart/default/jobs"):
        assert warning not in (await project.http.get(path)).raise_for_status().text
