"""The chat page's forms and menu: one press is one message, and a reload loses nothing that was entered."""

import asyncio
import re
import uuid
from pathlib import Path
from urllib.parse import quote

import pytest
import pytest_asyncio
from playwright.async_api import async_playwright, expect

from tests.integration.devserver.projects import dev_project
from tests.integration.devserver.test_chat_page_content import Reader, reader  # noqa: F401
from tests.support.browsers import launch_chromium
from tests.support.clusters import eventually
from tests.support.taps import double_tap, tapping

pytestmark = [pytest.mark.integration, pytest.mark.asyncio(loop_scope="module")]

LARGE_BYTES = 4_000_000  # in Base64, over Chromium's quota for local storage


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def served(tmp_path_factory):
    async with dev_project(tmp_path_factory.mktemp("tills")) as project, async_playwright() as playwright:
        project.write("app.py", Path(__file__).with_name("tills.py").read_text())
        browser, _ = await asyncio.gather(launch_chromium(playwright), project.start())
        (await project.http.get("/healthz")).raise_for_status()  # once the application runs
        yield project, browser
        await browser.close()


class Cashier(Reader):
    def __init__(self, page, project):
        super().__init__(page, project)
        self.key = page.get_by_label("Agent key")
        self.note = page.get_by_role("textbox", name="note")
        self.results = page.locator(".job > pre")
        self.problem = page.locator(".call output")

    async def open_till(self, message="Charge"):
        await self.page.goto(f"{self.project.url}#agent=till")
        await self.page.get_by_label("Message type").select_option(message)
        await self.key.fill(uuid.uuid4().hex)
        await self.note.fill("tea")

    async def has_charged(self, *notes):
        """Newest first. One more message shows that no other is under way."""
        await self.note.fill("last")
        await self.button("Send").click()
        await expect(self.results.first).to_contain_text("last")
        await expect(self.results).to_have_text([re.compile(f"charged {note}$") for note in ("last", *notes)])

    async def is_idle(self):
        await expect(self.results).to_have_count(1)
        await expect(self.button("Send")).to_be_enabled()

    async def signal(self, name):
        """In one step, since the card is gone for a moment while the job runs between its waits."""
        await self.button(name).dispatch_event("click")

    async def attach(self, name, size):
        file = self.project.folder.parent / name
        file.write_bytes(bytes(size))
        await self.page.get_by_label("Attach files").set_input_files(file)
        await expect(self.button(f"Remove {name}")).to_be_visible()

    async def stored_files(self):
        """The number of files in the browser's database, once the page's writes have ended."""
        return await self.page.evaluate("""async () => {
          const result = request => new Promise(resolve => (request.onsuccess = () => resolve(request.result)));
          const [{ name } = {}] = await indexedDB.databases();
          if (!name) return 0;
          const database = await result(indexedDB.open(name));
          const [store] = database.objectStoreNames;
          return result(database.transaction(store).objectStore(store).count());
        }""")


@pytest.fixture
def user(reader):  # noqa: F811
    return Cashier(reader.page, reader.project)


async def lose_response(route):
    await route.fetch()
    await route.abort()


async def test_double_click_on_send_is_one_job(user):
    await user.open_till()
    await user.button("Send").dblclick(delay=50)
    await user.has_charged("tea")


async def test_double_tap_on_send_is_one_job_and_a_later_tap_is_another(user):
    await user.open_till()
    async with tapping(user.button("Send")) as tap:
        await tap()
        await user.is_idle()
        await tap(0.1)
        await expect(user.button("Send")).to_be_enabled()
        await tap(1.0)
    await user.has_charged("tea", "tea")


async def test_held_enter_is_one_job_and_another_press_is_another(user):
    await user.open_till()
    await user.page.keyboard.down("Enter")
    await user.is_idle()
    await user.page.keyboard.down("Enter")
    await user.page.keyboard.up("Enter")
    await expect(user.button("Send")).to_be_enabled()
    await user.page.keyboard.press("Enter")
    await expect(user.note).to_have_value("tea")
    await user.has_charged("tea", "tea")


@pytest.mark.parametrize("is_reloaded", [False, True], ids=["at once", "after a reload"])
async def test_message_whose_response_was_lost_runs_once_if_it_is_sent_again(user, is_reloaded):
    await user.open_till()
    await user.page.route("**/jobs?*", lambda route: route.abort())
    await user.page.route("**/calls/*", lose_response, times=1)
    await user.note.press("Enter")
    await expect(user.problem).to_contain_text("can't be reached")
    if is_reloaded:
        await user.page.reload()
    async with user.page.expect_response("**/calls/*"):
        await user.note.press("Enter")
    await user.page.unroute("**/jobs?*")
    await user.has_charged("tea")


async def test_lost_response_is_no_failure_if_the_job_is_listed(user):
    await user.open_till()
    await user.page.route("**/calls/*", lose_response, times=1)
    await user.note.press("Enter")
    await user.is_idle()
    await expect(user.problem).to_be_empty()
    await user.note.press("Enter")
    await user.has_charged("tea", "tea")


async def test_double_tap_on_a_signal_does_not_answer_the_next_wait(user):
    await user.open_till("Review")
    await user.button("Send").click()
    await expect(user.page.locator(".job .custom")).to_be_visible()
    async with double_tap(user.button("Approve")):
        await expect(user.button("Send")).to_be_enabled()
        await expect(user.button("Approve")).to_be_visible()
    await expect(user.button("Send")).to_be_enabled()
    await user.signal("Decline")
    await expect(user.results).to_contain_text("[True, False]")


async def test_signal_whose_response_was_lost_counts_once_if_it_is_sent_again(user):
    await user.open_till("Review")
    await user.button("Send").click()
    await user.page.route("**/signals/*", lose_response, times=1)
    await user.signal("Approve")
    await expect(user.problem).to_contain_text("can't be reached")
    await user.signal("Approve")
    await expect(user.problem).to_be_empty()
    await expect(user.button("Send")).to_be_enabled()
    await user.signal("Decline")
    await expect(user.results).to_contain_text("[True, False]")


async def test_double_tap_on_stop_is_one_request(user):
    await user.open_till("Review")
    await user.button("Send").click()
    await expect(user.button("Approve")).to_be_visible()
    await expect(user.page.locator(".job .custom")).to_be_visible()
    stops = []
    user.page.on("request", lambda sent: sent.method == "DELETE" and stops.append(sent))
    await user.page.route("**/jobs?*", lambda route: route.abort())  # so that the button stays
    async with double_tap(user.button("Stop")):
        await eventually(lambda: stops)
    await user.page.unroute("**/jobs?*")
    await expect(user.page.locator(".job footer")).to_contain_text("cancelled")
    assert len(stops) == 1


async def test_double_tap_on_the_send_of_an_edit_leaves_the_draft_unsent(user):
    await user.open("counter")
    await user.say("one")
    await user.sees("counter", "one: []")
    await user.box.fill("half a thou")
    await user.button("Edit").click()
    await user.box.fill("two")
    async with double_tap(user.button("Send")):
        await user.sees("counter", "two: []")
    await user.box.press("End")
    await user.page.keyboard.type("ght")
    await user.page.keyboard.press("Enter")
    await expect(user.messages).to_have_text(["two", "two: []", "half a thought", "half a thought: []"])


async def test_stop_does_not_take_the_place_of_send_on_a_narrow_screen(user):
    await user.page.set_viewport_size({"width": 320, "height": 700})
    await user.open("counter")
    await user.box.fill("wait")
    async with double_tap(user.button("Send")):
        await expect(user.button("Stop")).to_be_visible()
    assert await user.button("Stop").evaluate("button => !button.matches(':active, :focus')")
    await user.button("Stop").press("Enter")
    await expect(user.button("Stop")).to_be_hidden()


async def test_form_keeps_its_key_its_message_type_and_what_was_typed_through_a_reload(user):
    page = user.page
    await user.open_till()
    await page.get_by_label("cents").fill("250")
    await page.get_by_label("Message type").select_option("Review")
    await user.note.fill("rum")
    await user.key.fill("a&b #1")
    await page.reload()
    await expect(user.key).to_have_value("a&b #1")
    await expect(page.get_by_label("Message type")).to_have_value("Review")
    await expect(user.note).to_have_value("rum")
    await page.get_by_role("link", name="till").click()
    await page.get_by_label("Message type").select_option("Charge")
    await expect(user.key).to_have_value("a&b #1")
    await expect(user.note).to_have_value("tea")
    await expect(page.get_by_label("cents")).to_have_value("250")
    await page.goto(f"{user.project.url}#agent=till&key=linked")
    await expect(user.key).to_have_value("linked")


async def test_key_with_any_character_has_its_jobs_events_signals_and_steps(user):
    key = "shop/jobs/50% a%2Fb?c#d+é茶.."
    await user.open_till("Review")
    await user.key.fill(key)
    await user.key.press("Enter")
    await expect(user.page.locator(".job .custom")).to_have_text(["under review"])
    await user.button("Approve").click()
    await expect(user.button("Send")).to_be_enabled()
    await user.signal("Decline")
    await expect(user.results).to_have_text(f"{key}: [True, False]")
    await user.button("Steps").click()
    await expect(user.page.locator(".steps")).to_contain_text("look up")
    assert len((await user.project.http.get(f"/agents/till/{quote(key, safe='')}/jobs")).json()["jobs"]) == 1


async def test_key_that_cannot_work_says_why_and_shows_no_jobs_of_another(user):
    await user.open_till()
    await user.button("Send").click()
    await user.is_idle()
    for key, reason in [(".", "A browser can't"), ("a/../b", "between slashes"), ("..", "A browser can't")]:
        await user.key.fill(key)
        await user.key.press("Enter")
        await expect(user.problem).to_contain_text(reason)
        await expect(user.results).to_have_count(0)
    await user.key.fill("x" * 257)
    await expect(user.problem).to_contain_text("256 characters")
    await user.key.fill("...")
    await user.button("Send").click()
    await expect(user.results).to_have_text("... has charged tea")
    await expect(user.problem).to_be_empty()


async def test_large_attachment_of_a_draft_and_of_an_edit_survives_a_reload(user):
    await user.open("counter")
    await user.say("one")
    await user.sees("counter", "one: []")
    await user.box.fill("draft")
    await user.attach("large.bin", LARGE_BYTES)
    await user.attach("small.txt", 3)
    await user.button("Edit").click()
    await user.attach("edited.bin", LARGE_BYTES)
    await user.stored_files()
    await user.page.reload()
    await expect(user.button("Remove edited.bin")).to_be_visible()
    await user.button("Cancel").click()
    await user.button("Send").click()
    await user.reads(f"draft: [{LARGE_BYTES}, 3]")
    assert (await user.stored_files(), await user.page.evaluate("localStorage.length")) == (0, 0)


async def test_files_that_are_removed_or_whose_conversation_is_deleted_leave_the_browser(user):
    await user.open("counter")
    await user.say("one")
    await user.sees("counter", "one: []")
    await user.attach("small.txt", 3)
    await user.attach("other.txt", 3)
    await user.button("Remove small.txt").click()
    assert await user.stored_files() == 1
    user.page.once("dialog", lambda dialog: dialog.accept())
    await user.button("Delete conversation").click()
    await expect(user.page.locator(".log .empty")).to_be_visible()
    assert await user.stored_files() == 0


async def test_file_that_is_attached_while_a_message_is_sent_stays_for_the_next(user):
    await user.open("counter")
    held = asyncio.Queue()
    await user.page.route("**/turns/*", held.put, times=1)
    await user.attach("first.txt", 1)
    await user.say("one")
    await user.attach("second.txt", 2)
    await (await held.get()).continue_()
    await user.sees("counter", "one: [1]")
    await user.say("two")
    await user.reads("two: [2]")


async def test_draft_that_the_previous_release_has_stored_keeps_its_file(user):
    key = f"/conversations/counter/{await user.open('counter')}/draft"
    stored = {key: {"text": "old"}, f"{key} files": [{"media_type": "text/plain", "content": "dGVh", "name": "a.txt"}]}
    await user.page.evaluate(
        "all => Object.keys(all).forEach(key => localStorage[key] = JSON.stringify(all[key]))", stored
    )
    await user.page.reload()
    await user.button("Send").click()
    await user.reads("old: [3]")


async def test_menu_of_a_phone_closes_after_any_choice_a_tap_outside_and_escape(user):
    page, menu = user.page, user.page.get_by_role("navigation")
    await user.open("counter")
    await user.say("Call me")
    await expect(menu.get_by_role("link", name="Call me")).to_be_visible()
    await page.set_viewport_size({"width": 390, "height": 700})
    for close in (
        menu.get_by_role("link", name="Call me").click,
        lambda: page.mouse.click(380, 400),
        page.get_by_role("heading", level=1).click,
        lambda: page.keyboard.press("Escape"),
        user.button("Menu").click,
        user.button("New conversation").click,
        menu.get_by_role("link", name="till").click,
        menu.get_by_role("link", name="till").click,
    ):
        await user.button("Menu").click()
        await expect(menu).to_be_visible()
        await close()
        await expect(menu).to_be_hidden()


async def test_menu_of_a_phone_stays_open_for_renaming_and_its_escape_stops_no_turn(user):
    page, menu = user.page, user.page.get_by_role("navigation")
    await user.open("counter")
    await user.say("Rename me")
    await user.sees("counter", "Rename me: []")
    await user.say("wait")
    await page.set_viewport_size({"width": 390, "height": 700})
    await user.button("Menu").click()
    await user.button("Rename Rename me").click()
    await page.get_by_label("Title").press("Escape")
    await expect(user.button("Rename Rename me")).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(menu).to_be_hidden()
    await expect(user.button("Menu")).to_be_focused()
    await user.button("Stop").click()


async def test_two_tabs_share_the_decisions_that_are_not_sent_yet(user):
    await user.open("counter")
    await user.say("ask")
    other = await user.page.context.new_page()
    await other.goto(user.page.url)
    await expect(other.locator(".request")).to_have_count(3)
    await user.page.locator(".request", has_text="tea").get_by_role("button", name="Approve").click()
    await other.locator(".request", has_text="cups").get_by_role("button", name="Decline").click()
    await user.page.reload()
    for tab in (user.page, other):
        await expect(tab.locator(".request").get_by_role("status")).to_have_text(["Approved", "Declined", ""])
