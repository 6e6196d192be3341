"""The chat page on a bad day and in a long conversation, as an end user's browser shows it."""

import asyncio
import re
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest
from playwright.async_api import async_playwright, expect
from starlette.applications import Starlette
from starlette.routing import Mount

from tests.integration.conversations import real_clients
from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent, echo
from tests.integration.conversations.real_clients import Shop
from tests.integration.http.cashier import Cashier
from tests.integration.http.sources import SOURCES, expect_sources
from tests.support.accessibility import contrast_violations
from tests.support.browsers import launch_chromium
from tests.support.strict_provider import ANSWER, StrictProvider
from tests.support.timeouts import DEADLINE_S, NEVER_S
from zmqagents import User
from zmqagents.conversations import Conversation, TurnResponse, host
from zmqagents.http import chat_page, user_key

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def cookie_is_user(request):
    name = request.cookies["user"]
    return User(name, groups={"managers"} if name == "bob" else ())


@pytest.fixture
def cashier():
    return Cashier()


@pytest.fixture
def chat(worker):
    return Conversation(worker, "cashier", user_key("ann", "c"))


@pytest.fixture
async def visit(worker, serve):
    """Opens the page in a new profile."""
    site = Mount("/", chat_page(api="/api", conversations=["cashier"]))
    client = await serve(
        worker,
        conversations=["cashier"],
        authenticate=cookie_is_user,
        wrap=lambda api: Starlette(routes=[Mount("/api", api), site]),
    )
    expect.set_options(timeout=1_000 * DEADLINE_S)
    problems = []
    async with async_playwright() as playwright:
        browser = await launch_chromium(playwright)

        async def open_page(address="chat=cashier&id=c", user="ann"):
            page = await browser.new_page()
            page.set_default_timeout(1_000 * DEADLINE_S)
            page.on("pageerror", lambda error: problems.append(str(error)))
            await page.context.add_cookies([{"name": "user", "value": user, "url": str(client.base_url)}])
            await page.goto(f"{client.base_url}#{address}")
            return page

        yield open_page
        await browser.close()
    assert problems == []


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


async def say(page, text):
    await page.get_by_label("Message", exact=True).fill(text)
    await button(page, "Send").click()


async def fail(page, cashier, text):
    cashier.is_down = True
    await say(page, text)
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False


async def ends_with(page, text):
    await expect(page.locator("article").last.locator(".message.agent")).to_have_text(text)
    await expect(button(page.locator("article").last, "Regenerate")).to_be_visible()


async def test_failed_turn_is_retried_after_a_reload_and_from_another_browser(worker, cashier, visit):
    await cashier.host(worker)
    page = await visit()
    await fail(page, cashier, "pay")
    await page.reload()
    cashier.is_down = True
    async with page.expect_response("**/retry"):
        await button(page, "Retry").click()
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False

    other = await visit()
    await expect(other.locator(".message.user, .tool.done b")).to_have_text(["pay", "pay"])
    await expect(other.locator(".failure")).to_contain_text("the operator can see why")
    await button(other, "Retry").click()
    await ends_with(other, "pay")
    await ends_with(page, "pay")
    assert cashier.payments == 1


async def test_other_message_asks_whether_to_keep_a_failed_turn_only_if_a_tool_has_finished(worker, cashier, visit):
    await cashier.host(worker, keep_failed=True)
    page = await visit()
    await fail(page, cashier, "Hello")
    await say(page, "one")
    await ends_with(page, "one")

    await fail(page, cashier, "pay little")
    await say(page, "two")
    await button(page, "Discard and send").click()
    await ends_with(page, "one, two")

    await fail(page, cashier, "pay much")
    await say(page, "three")
    await expect(button(page, "Keep and send")).to_be_visible()
    assert await contrast_violations(page) == []
    await button(page, "Keep and send").click()
    await ends_with(page, "one, two, pay much, three")
    shown = ["Hello", "one", "two", "pay much", "pay", "three"]
    await expect(page.locator(".message.user, .tool.done b")).to_have_text(shown)
    await expect(page.get_by_text("Failed", exact=True)).to_have_count(1)
    await expect(page.get_by_text("Stopped", exact=True)).to_have_count(0)


async def test_page_warns_of_finished_tools_without_their_events(worker, cashier, visit):
    await cashier.host(worker, PlainAdapter)
    page = await visit()
    await say(page, "one")
    await ends_with(page, "one")
    await button(page, "Edit").click()
    await fail(page, cashier, "pay")
    await page.route("**/turns/*/events", lambda route: route.fulfill(status=204))  # as if their worker were gone
    await page.reload()
    await button(page, "Start over").click()
    await expect(button(page, "Start over anyway")).to_be_visible()
    await page.unroute("**/turns/*/events")
    await say(page, "two")
    await expect(page.get_by_role("alert").get_by_role("button")).to_have_text(["Keep and send", "Discard and send"])
    await button(page, "Discard and send").click()
    await ends_with(page, "one, two")


async def test_page_fetches_the_newest_turns_and_earlier_ones_on_demand(worker, cashier, chat, visit):
    await cashier.host(worker, max_replaceable=40)
    texts = [f"m{number}" for number in range(65)]
    for text in texts:
        await chat.send(text, turn_id=text)
    page = await visit()
    sent = page.locator(".message.user")
    await expect(sent).to_have_text(texts[-30:])
    for shown in (texts[-60:], texts):
        await button(page, "Show earlier turns").scroll_into_view_if_needed()
        top = page.get_by_text(await sent.first.inner_text(), exact=True).first
        position = await top.bounding_box()
        await button(page, "Show earlier turns").click()
        await expect(sent).to_have_text(shown)
        assert await top.bounding_box() == pytest.approx(position, abs=1)
    await expect(button(page, "Show earlier turns")).to_have_count(0)

    queries = []
    page.on("request", lambda request: queries.extend(re.findall(r"/cashier/c(?:\?|$)(.*)", request.url)))
    await say(page, "ask")
    await page.get_by_label("Reason").fill("half a thou")
    await sent.first.scroll_into_view_if_needed()
    position = await sent.first.bounding_box()
    async with page.expect_response("**/cashier/c?last=2"):
        await chat.update(title="Long")
    await expect(page.get_by_role("link", name="Long")).to_be_visible()
    await expect(page.get_by_label("Reason")).to_have_value("half a thou")
    assert set(queries) == {"last=2"}
    await chat.send("other", replaces=(await chat.history(1))[0].turn_id)
    await expect(sent).to_have_text([*texts, "other"])
    await chat.send("back", replaces="m30", through=(await chat.history(1))[0].turn_id)
    await expect(sent).to_have_text([*texts[:30], "back"])
    assert await sent.first.bounding_box() == pytest.approx(position, abs=1)


async def set_hidden(page, *, is_hidden):
    """A headless browser shows all its tabs."""
    script = """value => {
        Object.defineProperty(document, "hidden", { value, configurable: true });
        document.dispatchEvent(new Event("visibilitychange"));
    }"""
    await page.evaluate(script, is_hidden)


async def edit(page, old, new):
    await button(page.locator(".sent", has_text=old), "Edit").click()
    await say(page, new)


async def shows(page, *texts):
    """The user's messages, once the last turn has ended."""
    await expect(page.locator(".message.user")).to_have_text(list(texts))
    await expect(page.get_by_role("log")).to_have_attribute("aria-busy", "false")


async def test_earlier_message_is_replaced_but_no_turn_that_the_user_has_not_seen(worker, cashier, chat, visit):
    await cashier.host(worker, max_replaceable=5)
    for text in ("old", "one", "two", "pay", "four"):
        await chat.send(text)
    page = await visit()
    note, box = page.locator(".composer output"), page.get_by_label("Message", exact=True)
    await shows(page, "old", "one", "two", "pay", "four")

    async with page.expect_event("requestfailed", lambda request: request.url.endswith("/c/events")):
        await set_hidden(page, is_hidden=True)
    await chat.send("five")
    await edit(page, "two", "2")
    await expect(note).to_contain_text("has changed meanwhile")
    await shows(page, "old", "one", "two", "pay", "four", "five")
    await button(page, "Send").press("Enter")  # a click so soon would be half of a double tap
    await expect(note).to_contain_text("Tools have run")
    await button(page, "Send anyway").click()
    await shows(page, "old", "one", "2")
    await ends_with(page, "old, one, 2")
    await expect(page.locator(".sent:has(.edit) .message")).to_have_text(["one", "2"])

    cashier.is_down = True
    await edit(page, "one", "1")
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False
    await page.reload()
    await shows(page, "old", "1")
    await button(page, "Retry").click()
    await ends_with(page, "old, 1")

    await set_hidden(page, is_hidden=True)
    await chat.send("The parcel has left", notice=True)
    await set_hidden(page, is_hidden=False)
    await expect(page.get_by_role("note")).to_have_text("Notice The parcel has left")
    await shows(page, "old", "1")
    await expect(page.locator("article").last.get_by_role("button", name=re.compile("Edit|Regen"))).to_have_count(0)
    page.once("dialog", lambda dialog: dialog.accept())
    await button(page.locator("article").nth(1), "Regenerate").click()
    await ends_with(page, "old, 1")

    await box.fill("draft")
    await button(page.locator("article").last, "Edit").click()
    await box.fill("edit")
    await chat.delete()
    await shows(page)
    await button(page, "Send").click()
    await expect(note).to_contain_text("can no longer be edited")
    await expect(box).to_have_value("draft\n\nedit")


async def test_failed_answer_is_retried_and_a_message_waits_for_it(worker, cashier, visit):
    await cashier.host(worker)
    page = await visit()
    await say(page, "ask")
    cashier.is_down = True
    await button(page, "Approve").click()
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False
    await button(page, "Decline").click()  # no tool has finished
    await ends_with(page, "Not paid.")

    await say(page, "ask pay")
    await expect(button(page, "Approve")).to_be_visible()
    await page.get_by_label("Message", exact=True).fill("thanks")
    await page.keyboard.press("Enter")
    await expect(page.locator(".composer output")).to_contain_text("needs an answer first")
    cashier.is_down = True
    await button(page, "Approve").click()
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False
    await expect(button(page, "Decline")).to_have_count(0)
    await button(page, "Retry").click()
    await ends_with(page, "ask, ask pay")
    await button(page, "Send").click()
    await ends_with(page, "ask, ask pay, thanks")
    assert cashier.payments == 1


@pytest.mark.soak
async def test_edit_that_is_refused_behind_an_unseen_turn_comes_back_as_a_draft(worker, chat, visit):
    may_end = asyncio.Event()

    async def respond(turn):
        if turn.input.text == "slow":
            await may_end.wait()
        return await echo(turn)

    await host(worker, PlainAgent(respond, "cashier"), adapter=PlainAdapter, max_replaceable=20)
    await chat.send("one")
    page = await visit()
    await shows(page, "one")
    await set_hidden(page, is_hidden=True)
    await chat.submit("slow")
    await edit(page, "one", "1")
    await expect(page.locator(".message.user")).to_have_text(["1"])
    may_end.set()
    await expect(page.locator(".composer output")).to_contain_text("has changed meanwhile")
    await shows(page, "one", "slow", "1")
    await expect(button(page, "Retry")).to_have_count(0)
    await button(page, "Send").press("Enter")
    await shows(page, "1")


@pytest.mark.soak
async def test_page_backs_off_and_stays_current_if_the_server_has_no_stream_of_changes(worker, cashier, chat, visit):
    await cashier.host(worker)
    page = await visit()
    await page.route("**/c/events", lambda route: route.fulfill(status=501))
    await page.add_init_script("""
        const set = setTimeout;
        window.delays = [];
        window.setTimeout = (call, ms, ...rest) => (ms > 1000 && delays.push(ms), set(call, ms, ...rest));
    """)
    await page.reload()
    await say(page, "one")
    await ends_with(page, "one")
    await chat.send("two")
    await ends_with(page, "one, two")
    while len(delays := await page.evaluate("delays")) < 3:
        await page.wait_for_event("request")
    first, second, third, *_ = delays
    assert first < 2_000 <= second < 4_000 <= third


async def test_open_page_shows_that_an_approval_has_expired(worker, cashier, visit):
    await cashier.host(worker, answer_timeout_s=1)
    page = await visit()
    await say(page, "ask")
    await ends_with(page, "Not paid.")
    await expect(page.locator(".message.user")).to_have_text(["ask", "Declined: expired"])


async def test_page_explains_a_question_that_is_dismissed_after_its_deadline(worker, cashier, chat, visit):
    await cashier.host(worker, answer_timeout_s=NEVER_S)
    [request] = (await chat.send("question")).requests
    page = await visit()
    await expect(page.locator(".request time")).to_contain_text("Expires")
    await page.clock.set_fixed_time(request.expires + timedelta(seconds=1))
    await chat.dismiss(keep=True)  # as the host does then
    await expect(page.locator(".composer output")).to_have_text("The request has expired.")
    await expect(page.locator(".request")).to_have_count(0)


async def test_link_shows_an_approver_one_request_with_its_message(worker, cashier, chat, visit):
    await cashier.host(worker, answer_timeout_s=NEVER_S, approvers_see_message=True)
    await Conversation(worker, "cashier", "earlier").send("claim little", user="eve")
    [request] = (await chat.send("claim <b>much</b>", user="ann")).requests
    own = await visit()
    await expect(own.locator(".request time")).to_contain_text("Expires")

    page = await visit(f"approval={request.approval_id}", user="bob")
    await expect(page.locator(".request blockquote p")).to_have_text(["claim <b>much</b>"])
    await expect(page.locator(".request time")).to_contain_text("Expires")
    await button(page, "Decline").click()
    await expect(page.locator("main")).to_have_text("Your decision has been sent.")
    await ends_with(own, "Not paid.")
    await page.reload()
    await expect(page.locator("main")).to_contain_text("This request has been decided")


async def test_approver_with_a_cookie_sees_requests_without_a_link(worker, cashier, chat, visit):
    await cashier.host(worker)
    await chat.send("claim", user="ann")
    page = await visit(user="bob")
    await expect(page.locator(".elsewhere .request")).to_contain_text("May I pay?")


async def test_approver_learns_that_a_decision_came_too_late(worker, cashier, chat, visit):
    await cashier.host(worker)
    [request] = (await chat.send("claim", user="ann")).requests
    page = await visit(f"approval={request.approval_id}", user="bob")

    async def dismiss_first(route):
        if route.request.method == "POST":
            await chat.dismiss()
        await route.continue_()

    await page.route("**/approvals/*", dismiss_first)
    await button(page, "Approve").click()
    await expect(page.locator(".request")).to_have_count(0)
    await expect(page.get_by_role("alert")).to_contain_text("Not decided")


async def test_refusal_is_shown_without_its_guardrail_also_after_a_reload(worker, visit):
    async def refuse(turn):
        return TurnResponse(refusal="no_gifts")

    await host(worker, PlainAgent(refuse, "cashier"), adapter=PlainAdapter)
    page = await visit()
    await say(page, "a gift, please")
    await expect(page.locator(".refusal")).to_have_text("The agent has refused this request.")
    await page.reload()
    await expect(page.locator(".refusal")).to_have_text("The agent has refused this request.")


async def test_answer_that_is_cut_off_says_so_also_after_a_reload(worker, visit):
    async def respond(turn):
        return TurnResponse("You can take both, unless", cut_off=turn.input.text == "at length")

    await host(worker, PlainAgent(respond, "cashier"), adapter=PlainAdapter)
    page = await visit()
    await say(page, "at length")
    await expect(page.locator(".cut-off")).to_contain_text("token limit")
    await say(page, "briefly")
    await expect(page.get_by_text("You can take both")).to_have_count(2)
    await page.reload()
    await expect(page.locator(".cut-off")).to_have_count(1)


async def test_page_says_how_to_save_a_file_of_an_unknown_encoding(worker, visit):
    async with AsyncExitStack() as stack:
        stack.push_async_callback((provider := StrictProvider()).close)
        await host(
            worker, real_clients.pydantic_ai("completions", provider.url, *Shop(None, provider).tools()), name="cashier"
        )
        page = await visit()

        async def attach(encoding):
            buffer = "Müller;3 €".encode(encoding)
            file = {"name": "prices.csv", "mimeType": "application/vnd.ms-excel", "buffer": buffer}  # as on Windows
            await page.get_by_label("Attach files").set_input_files(file)
            await expect(button(page, "Remove prices.csv")).to_be_visible()
            await say(page, "Add these up.")

        await attach("cp1252")
        await expect(page.locator(".failure")).to_contain_text("prices.csv (text/csv) can't be read: save it as UTF-8")
        await attach("utf-16")
        await ends_with(page, ANSWER)
        assert "Müller;3 €" in provider.prompts[-1]


async def test_sources_are_listed_as_text_also_after_a_reload(worker, visit):
    async def respond(_):
        return TurnResponse("You have 30 days.", citations=SOURCES)

    await host(worker, PlainAgent(respond, "cashier"), adapter=PlainAdapter)
    page = await visit()
    await say(page, "Can I return it?")
    await expect_sources(page)
    await page.reload()
    await expect_sources(page)


async def test_message_follows_an_approved_turn_that_has_failed_after_its_tool(worker, cashier, visit):
    await cashier.host(worker, KeepingAdapter)
    page = await visit()
    cashier.is_down = True
    await say(page, "ask pay")
    await button(page, "Approve").click()
    await expect(button(page, "Retry")).to_be_enabled()
    cashier.is_down = False
    await say(page, "thanks")
    await ends_with(page, re.compile(r"^ask pay.*, thanks$"))
    await expect(page.locator(".tool.done")).to_have_count(1)
    assert cashier.payments == 1


async def test_keys_of_an_input_method_neither_stop_nor_send_nor_cancel(worker, visit):
    may_end = asyncio.Event()

    async def respond(_):
        await may_end.wait()
        return "Whole."

    async def compose(label):
        for key in ("Escape", "Enter"):
            for mark in ({"isComposing": True}, {"keyCode": 229}):
                await page.get_by_label(label, exact=True).dispatch_event("keydown", {"key": key, **mark})

    await host(worker, PlainAgent(respond, "cashier"), adapter=PlainAdapter)
    page, methods = await visit(), []
    await say(page, "one")
    await expect(button(page, "Stop")).to_be_visible()
    page.on("request", lambda request: methods.append(request.method))
    await compose("Message")
    may_end.set()
    await ends_with(page, "Whole.")
    await button(page, "Edit").click()
    await compose("Message")
    await expect(page.locator(".composer output")).to_contain_text("Editing")
    await page.locator(".listed").hover()
    await page.get_by_role("button", name="Rename").click()
    await compose("Title")
    await expect(button(page, "Save")).to_be_visible()
    assert set(methods) == {"GET"}


async def test_review_of_a_workflow_shows_its_plan_and_takes_feedback_or_an_approval(worker, visit):
    teams = pytest.importorskip("tests.integration.agent_framework.asking_teams")
    await host(worker, teams.factory(teams.magentic), name="cashier")
    page = await visit()
    await say(page, "Plan my trip")
    await expect(page.locator(".request strong").last).to_have_text("the palace")
    await page.get_by_label("Feedback").fill(teams.FEEDBACK)
    await expect(button(page, "Approve")).to_be_disabled()
    await page.get_by_label("Feedback").press("Enter")
    await expect(page.locator(".request strong").last).to_have_text("the hostel")
    await button(page, "Approve").click()
    await expect(page.locator(".message.user")).to_have_text(["Plan my trip", teams.FEEDBACK, "Approved"])
    await expect(page.locator("article").last.locator(".message.agent").last).to_have_text("Book the hostel")
    await expect(page.locator(".request")).to_have_count(0)
