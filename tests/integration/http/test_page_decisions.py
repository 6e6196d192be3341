"""On the chat page, one click is one decision, and nothing hides a tool that may have acted."""

import asyncio

import pytest
from playwright.async_api import expect
from pydantic_ai import Tool

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.test_late_answers import expire
from tests.integration.http.test_page_turns import (  # noqa: F401
    button,
    cashier,
    chat,
    ends_with,
    fail,
    say,
    shows,
    visit,
)
from tests.support.accessibility import contrast_violations
from tests.support.clusters import eventually
from zmqagents.conversations import Conversation, ask, host

# ruff: noqa: F811

pytestmark = [pytest.mark.integration, pytest.mark.slow]

MAY_HAVE_ACTED = "A tool had begun when this turn ended, and may have acted."


class Bank:
    def __init__(self):
        self.paid = []
        self.trouble = None
        self.approvers = None
        self.is_native = False
        self.bad_orders = set()

    async def host(self, runtime, build=shops.pydantic_ai):
        async def refund(order: int) -> str:
            """Refunds an order."""
            if not await ask(f"Refund order {order}?", kind="approval", approvers=self.approvers):
                return "The refund was declined."
            return await pay(order)

        async def pay(order: int) -> str:
            """Pays without asking."""
            self.paid.append(order)
            if self.trouble == "raises" or order in self.bad_orders:
                raise RuntimeError("the bank has not responded")
            if self.trouble == "hangs":
                await asyncio.Event().wait()
            return f"Order {order} is refunded."

        tools = [refund, Tool(pay, requires_approval=True) if self.is_native else pay]
        await host(runtime, build(tools), name="cashier")


@pytest.fixture
def bank(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Bank()


def refunds(*orders):
    return plan("refund", [call("refund", order=order) for order in orders])


def card(page, order):
    return page.locator(".request", has_text=f"Refund order {order}?")


def statuses(page):
    return page.locator(".tool summary > span:last-child")


def answers(page):
    return page.locator(".answered + .message.user")


async def centre_of(locator):
    await locator.scroll_into_view_if_needed()
    box = await locator.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


@pytest.mark.parametrize("width", [1280, 390])
async def test_second_tap_on_approve_leaves_the_other_request_open(worker, bank, visit, width):
    await bank.host(worker)
    page = await visit()
    await page.set_viewport_size({"width": width, "height": 720})
    await say(page, refunds(41, 42))
    await expect(card(page, 42)).to_be_visible()
    point = await centre_of(button(card(page, 41), "Approve"))
    position = await card(page, 42).bounding_box()
    await page.mouse.click(*point)
    await expect(card(page, 41).get_by_role("status")).to_have_text("Approved")
    await page.mouse.click(*point)
    assert await card(page, 42).bounding_box() == pytest.approx(position, abs=1)
    await expect(button(card(page, 42), "Approve")).to_be_enabled()
    assert await contrast_violations(page) == []

    await page.reload()
    await expect(card(page, 41).get_by_role("status")).to_have_text("Approved")
    await button(card(page, 42), "Decline").click()
    await expect(page.locator(".tool.done")).to_contain_text("41")
    await expect(page.locator(".tool.declined")).to_have_count(1)
    await expect(answers(page)).to_have_text(["Approved", "Declined"])
    assert bank.paid == [41]


async def test_decision_can_be_changed_until_it_is_sent_and_outlasts_a_failure_to_send(worker, bank, visit):
    await bank.host(worker)
    page = await visit()
    await say(page, refunds(41, 42))
    await button(card(page, 41), "Approve").dblclick()
    await button(card(page, 41), "Change").click()
    await button(card(page, 41), "Decline").click()
    await page.route("**/turns/*", lambda route: route.abort(), times=1)
    await button(card(page, 42), "Approve").click()
    await expect(page.locator(".composer output")).to_contain_text("Not sent")
    await button(card(page, 42), "Approve").click()
    await expect(statuses(page)).to_have_count(4)
    await expect(page.get_by_role("log")).to_have_attribute("aria-busy", "false")
    assert bank.paid == [42]


async def test_second_click_of_a_double_click_does_not_decide_a_request_that_has_just_appeared(worker, bank, visit):
    await bank.host(worker)
    page = await visit()
    await say(page, plan("refund", [call("refund", order=41)], [call("refund", order=42)]))
    await button(card(page, 41), "Approve").click()
    await page.mouse.move(*await centre_of(button(card(page, 42), "Approve")))
    await page.mouse.down(click_count=2)
    await page.mouse.up(click_count=2)
    await button(card(page, 42), "Decline").click()
    await expect(statuses(page).last).to_have_text("declined")
    assert bank.paid == [41]


async def test_approvers_cards_stay_in_place_whoever_decides(worker, bank, visit):
    bank.approvers = "managers"
    await bank.host(worker)
    chats = {order: Conversation(worker, "cashier", f"c{order}") for order in (41, 42, 43)}
    for order, conversation in chats.items():
        await (await conversation.submit(refunds(order), user="ann")).result()
    page = await visit(user="bob")
    await expect(card(page, 43)).to_be_attached()
    point = await centre_of(button(card(page, 41), "Approve"))
    position = await card(page, 43).bounding_box()
    await page.mouse.click(*point)
    await chats[42].dismiss()
    await expect(page.locator(".request").get_by_role("status")).to_have_text(["Approved", "No longer open", ""])
    await page.mouse.click(*point)
    assert await card(page, 43).bounding_box() == pytest.approx(position, abs=1)
    await button(card(page, 43), "Decline").click()
    await expect(page.locator(".request")).to_have_count(0)
    await eventually(lambda: bank.paid == [41])


async def test_call_is_shown_as_declined_whichever_approver_decides_last(worker, bank, chat, visit):
    bank.approvers = "managers"
    await bank.host(worker)
    await (await chat.submit(refunds(41, 42), user="ann")).result()
    page, own = await visit(user="bob"), await visit()
    await button(card(page, 42), "Decline").click()
    await expect(answers(own)).to_have_count(1)
    await button(card(page, 41), "Approve").click()
    await expect(own.locator(".tool.declined")).to_have_count(1)
    await expect(own.locator(".tool.done")).to_contain_text("41")


async def test_edited_arguments_outlast_a_reload_and_the_history_names_the_call(worker, bank, visit):
    bank.is_native = True
    await bank.host(worker)
    page = await visit()
    await say(page, plan("pay", [call("pay", order=41)]))
    await page.get_by_text("Edit the arguments").click()
    await page.get_by_label("Arguments").fill('{"order": 9}')
    await page.get_by_label("Reason").fill("A typo")
    await page.reload()
    await expect(page.get_by_label("Arguments")).to_be_visible()
    await button(page, "Approve").click()
    await expect(answers(page)).to_have_text(['Approved with {"order":9}: A typo'])
    await expect(page.locator(".answered")).to_have_text('pay {"order":41}')
    await eventually(lambda: bank.paid == [9])


async def test_approver_learns_that_continuing_repeats_the_tool_that_has_raised(worker, bank, chat, visit):
    bank.approvers, bank.bad_orders = "managers", {42}
    await bank.host(worker)
    await (await chat.submit(plan("refund", [call("refund", order=41)], [call("pay", order=42)]), user="ann")).result()
    page = await visit(user="bob")
    await button(page, "Approve").click()
    await expect(button(page, "Continue the turn")).to_be_visible()
    await expect(card(page, 41)).to_contain_text("runs again, although it may have acted")


async def approve_and_fail(worker, bank, visit, build=shops.pydantic_ai):
    await bank.host(worker, build)
    bank.trouble = "raises"
    page = await visit()
    await say(page, refunds(41))
    await button(page, "Approve").click()
    await expect(page.locator(".in-doubt")).to_have_text(MAY_HAVE_ACTED)
    bank.trouble = None
    return page


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
async def test_approval_stands_after_its_tool_has_paid_and_raised(worker, bank, chat, visit, build):
    page = await approve_and_fail(worker, bank, visit, build)
    await expect(answers(page)).to_have_text(["Approved"])
    await expect(card(page, 41).get_by_role("button")).to_have_text(["Run it again", "Don't run it again"])
    await expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    assert await contrast_violations(page) == []
    await button(page, "Don't run it again").click()
    for _ in range(2):
        await expect(answers(page)).to_have_text(["Approved", "Not run again"])
        await expect(statuses(page)).to_have_text(["may have acted", "not run again"])
        await expect(page.locator(".in-doubt")).to_have_text(MAY_HAVE_ACTED)
        await page.reload()
    assert [list(entry.answers.values()) for entry in await chat.history() if entry.answers] == [[True]]
    assert bank.paid == [41]


async def test_card_warns_even_after_the_failed_turn_has_expired(worker, bank, chat, visit):
    page = await approve_and_fail(worker, bank, visit)
    [failed] = [job async for job in worker.jobs(await chat.agent_id(), state="failed")]
    await expire(worker, chat.turn(failed.id))
    await page.reload()
    await expect(card(page, 41)).to_contain_text("approved already, and the tool may have acted")
    await button(page, "Run it again").click()
    await expect(statuses(page)).to_have_text(["may have acted", "done"])
    await expect(answers(page)).to_have_text(["Approved", "Approved"])
    assert bank.paid == [41, 41]


async def test_approver_is_told_that_the_tool_may_have_acted(worker, bank, chat, visit):
    bank.approvers, bank.trouble = "managers", "raises"
    await bank.host(worker)
    await (await chat.submit(refunds(41), user="ann")).result()
    page = await visit(user="bob")
    await button(page, "Approve").click()
    await expect(card(page, 41)).to_contain_text("the tool may have acted")
    await button(page, "Don't run it again").click()
    own = await visit()
    await expect(answers(own)).to_have_text(["Approved by bob", "Not run again, decided by bob"])


async def test_retry_of_a_message_whose_tool_has_raised_comes_with_a_warning(worker, bank, visit):
    bank.trouble = "raises"
    await bank.host(worker)
    page = await visit()
    await say(page, plan("pay", [call("pay", order=41)]))
    await expect(page.locator(".in-doubt")).to_have_text(MAY_HAVE_ACTED)
    await expect(page.get_by_role("button", name="Retry")).to_have_text("Retry anyway")


async def test_stop_during_an_approved_tool_says_that_it_may_have_acted(worker, bank, visit):
    bank.trouble = "hangs"
    await bank.host(worker)
    page = await visit()
    await say(page, refunds(41))
    await button(page, "Approve").click()
    await eventually(lambda: bank.paid)
    await button(page, "Stop").click()
    await expect(page.locator(".in-doubt")).to_have_text(MAY_HAVE_ACTED)
    await expect(statuses(page)).to_have_text(["may have acted"])
    await expect(answers(page)).to_have_text(["Approved"])


async def test_dismissed_calls_are_not_shown_as_cut_off(worker, bank, visit):
    await bank.host(worker)
    page = await visit()
    await say(page, refunds(41, 42))
    await button(page, "Dismiss").click()
    await expect(statuses(page)).to_have_text(["dismissed", "dismissed"])
    await expect(page.locator(".in-doubt")).to_have_count(0)
    await button(page, "Regenerate").click()
    await expect(page.locator(".request")).to_have_count(2)


async def test_failed_message_stays_on_the_page_when_the_user_writes_on(worker, cashier, visit):
    await cashier.host(worker)
    page = await visit()
    await fail(page, cashier, "my long letter")
    await say(page, "one")
    await ends_with(page, "one")
    await fail(page, cashier, "a typo")
    await button(page.locator("article").last, "Edit").click()
    await say(page, "two")
    await ends_with(page, "one, two")
    await page.reload()
    await shows(page, "my long letter", "one", "two")
    await expect(page.locator(".dropped")).to_contain_text("the agent doesn't remember it")


@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_message_whose_response_was_lost_is_no_longer_called_unsent_once_it_is_answered(
    worker, cashier, visit, is_reloaded
):
    await cashier.host(worker)
    page, held = await visit(), []

    async def lose_response(route):
        held.append(route.request)
        await route.abort()

    await page.route("**/turns/*", lose_response, times=1)
    await say(page, "pay")
    await expect(page.locator(".composer output")).to_contain_text("Not sent")
    if is_reloaded:
        await page.reload()
    await page.request.fetch(held[0])
    await ends_with(page, "pay")
    await expect(page.locator(".composer output")).to_have_text("")
    await expect(page.get_by_label("Message", exact=True)).to_have_value("")


async def test_message_that_is_sent_again_after_a_reload_has_the_id_of_the_lost_one(worker, cashier, visit):
    await cashier.host(worker)
    page, urls = await visit(), []
    page.on("request", lambda request: request.method == "PUT" and urls.append(request.url))
    await page.route("**/turns/*", lambda route: route.abort(), times=1)
    await say(page, "pay")
    await expect(page.locator(".composer output")).to_contain_text("Not sent")
    await page.reload()
    await button(page, "Send").click()
    await ends_with(page, "pay")
    assert urls == [urls[0]] * 2
