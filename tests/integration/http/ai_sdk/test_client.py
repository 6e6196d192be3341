"""The routes for ``useChat``, through the AI SDK's own client."""

import asyncio
import base64
import json
import random
from collections import Counter

import pytest
from sse_starlette.sse import AppStatus

from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.integration.http import shop
from tests.integration.http.ai_sdk_clients import (
    VERSIONS,
    ai_sdk_page,
    alternating,
    chat_request,
    newest_in_ci,
    outline,
)
from tests.integration.http.servers import BOB, problem, stream
from zmqagents import Retry, User
from zmqagents.conversations import (
    Conversation,
    CustomEvent,
    InputRequest,
    ReasoningDelta,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnResponse,
    ask,
    host,
)
from zmqagents.conversations.messages import TextEdit
from zmqagents.http import event_stream, user_key

pytestmark = pytest.mark.slow

MANAGER = User("meg", groups=["managers"])


@pytest.fixture
async def client(serve):
    retry = Retry(attempts=2, backoff_s=0.01, on=[TimeoutError])
    return await serve(conversations=["support", "clerk"], max_body_bytes=1 << 18, retry=retry)


@pytest.fixture(params=VERSIONS)
async def page(request, client):
    async with ai_sdk_page(request.param, client.base_url) as started:
        await started.open()
        yield started


@pytest.fixture
def clerk(worker, page):
    """Hosts a function of the turn, opens its chat on the page, and returns that conversation."""

    async def start(respond, adapter=KeepingAdapter, **options):
        await host(worker, PlainAgent(respond, "clerk"), adapter=adapter, **options)
        await page.open("clerk")
        return Conversation(worker, "clerk", user_key("ann", "c"))

    return start


def code_of(page):
    return json.loads(page.error)["code"]


class Payer:
    """Pays in a step for the message "pay", and after an approval for "ask". Then the provider may fail."""

    def __init__(self, failures=0, approvers=None):
        self.failures, self.approvers, self.payments = failures, approvers, 0

    async def pay(self):
        self.payments += 1

    async def __call__(self, turn):
        if turn.input.text not in ("pay", "ask"):
            return f"I remember {turn.state}."
        await turn.emit(ToolCall("c1", "pay"))
        if turn.input.text == "ask" and not await ask("Pay?", kind="approval", tool="pay", approvers=self.approvers):
            return "Declined."
        await turn.step("tool pay", self.pay)
        await turn.emit(ToolResult("c1", "pay", "Paid."))
        if self.failures:
            self.failures -= 1
            await turn.emit(TextDelta("Well"))
            raise ConnectionError(shop.SECRET)
        return "Done."


def asking(*requests, unfinished=()):
    """Returns an agent that makes these requests at once, runs the approved calls, and repeats the answers."""

    async def respond(turn):
        calls = [request.tool_call_id for request in requests if request.tool_call_id]
        if turn.input.answers is None:
            for call_id in (*unfinished, *reversed(calls)):
                await turn.emit(ToolCall(call_id, "pay"))
            return TurnResponse(requests=requests)
        for call_id in (*unfinished, *filter(turn.input.answers.get, calls)):
            await turn.emit(ToolResult(call_id, "pay", call_id))
        return " ".join(f"{name}={answer}" for name, answer in sorted(turn.input.answers.items()))

    return respond


def approval(name, approvers=None):
    return InputRequest(name, "approval", f"Pay {name}?", "pay", approvers=approvers, tool_call_id=name)


# -- parts -------------------------------------------------------------------------------------------------------------


async def test_tools_never_run_in_the_page_and_have_ids_of_their_own(page):
    await page.send("tool")
    first = page.parts(type="tool-read")[0]["toolCallId"]
    turn = ["> tool", "Let me check.", "read: the tool has failed"]
    assert await page.send("tool") == [*turn, "Turn 1", *turn, "Turn 2"]
    assert (page.requests, page.own_calls) == (["POST"], [])
    assert page.parts(type="tool-read")[0]["toolCallId"] != first
    assert await page.reload() == [*turn, "Turn 1", *turn, "Turn 2"]
    assert await page.open(token="bob") == await page.reload() == []


async def test_context_custom_events_output_and_usage_travel(page):
    shown = await page.send("report", context={"page": "cart"})
    assert shown == ["> report", "data-custom: {'page': 'cart'}", "data-output: {'step': 1}"]
    metadata = page.messages[-1]["metadata"]
    assert metadata["usage"] == {"inputTokens": 7, "outputTokens": 2, "totalTokens": 9}
    assert (await page.reload(), page.messages[-1]["metadata"]) == ([shown[0], shown[2]], metadata)


async def test_parallel_speakers_reasoning_and_blank_texts_need_no_reset(page, clerk):
    async def respond(turn):
        deltas = [TextDelta(text, source) for text in ("", "I ", "am.") for source in "ab"]
        for part in (ReasoningDelta("Hm."), TextDelta("\n"), ToolCall("1", "look"), ToolResult("1", "look"), *deltas):
            await turn.emit(part)
        return "I am."

    await clerk(respond, reasoning=True)
    assert await page.send("Who?") == ["> Who?", "reasoning: Hm.", "\n", "look: None", "I am.", "I am."]
    assert page.requests == ["POST"]
    assert [part["providerMetadata"]["zmqagents"]["source"] for part in page.parts(text="I am.")] == ["a", "b"]


async def test_large_result_stays_whole_on_the_page_and_is_marked_in_the_history(page, clerk):
    rows = list(range(2_000))

    async def respond(turn):
        await turn.emit(ToolCall("1", "search"))
        await turn.emit(ToolResult("1", "search", rows))
        return await ask("Which?")

    await clerk(respond)
    await page.send("Search")
    await page.answer(output="7")
    assert page.parts(type="tool-search")[0]["output"] == rows
    await page.reload()
    assert page.parts(type="tool-search")[0]["toolMetadata"] == {"abridged": True}


async def test_photos_travel_both_ways_and_their_links_can_be_sent_again(page, client):
    photo = bytes(range(256)) * 400
    url = f"data:image/png;base64,{base64.b64encode(photo).decode()}"
    message = {"text": "attachments", "files": [{"type": "file", "mediaType": "image/png", "url": url}]}
    for _ in range(3):  # together they are over the body limit
        await page.call("sendMessage", message)
        assert (page.error, page.parts(type="file")[0]["url"]) == (None, url)
    await page.open()
    for link in (page.messages[0]["parts"][0]["url"], page.parts(type="file")[0]["url"]):
        assert (await client.get(link)).content == photo
        assert problem(await client.get(link, headers=BOB)) == (404, "not-found")
    await page.call("regenerate")
    assert (page.error, page.parts(type="file")[0]["url"]) == (None, url)


@pytest.mark.parametrize("cause", ["retry", "edit"])
async def test_withdrawn_text_leaves_the_page_but_earlier_steps_stay(page, clerk, cause):
    seen, runs = asyncio.Event(), Counter()

    async def respond(turn):
        await turn.step("greet", lambda: turn.emit(TextDelta("Hello.")))
        await ask("Your name?")
        await turn.emit(CustomEvent("busy"))
        runs.update(["answer"])
        if runs["answer"] == 1:
            await turn.emit(TextDelta("Wrong"))
            await seen.wait()
            if cause == "retry":
                raise TimeoutError
            await turn.emit(TextEdit(old="Wrong"))
        await turn.emit(TextDelta("Right"))
        return "Right"

    await clerk(respond)
    await page.send("Hi")
    answering = asyncio.create_task(page.answer(output="Ann"))
    await page.shows("Wrong")
    seen.set()
    shown = [line for line in await answering if line != "data-custom: busy"]
    assert shown == ["> Hi", "Hello.", "question: Ann", "[answered]", "Right"]
    assert (page.error, page.requests) == (None, ["POST"] if page.can_reset else ["POST", "GET"])


# -- requests ----------------------------------------------------------------------------------------------------------


async def test_approvals_are_on_their_calls_and_are_sent_together(page, clerk):
    chat = await clerk(asking(approval("a"), approval("b")))
    assert (
        await page.send("Go") == await page.reload() == ["> Go", *["pay: approval-requested"] * 2, "[open]", "[open]"]
    )
    await page.decide()
    assert page.requests == []
    shown = await page.decide(False, reason="Too much.")
    assert shown == ["> Go", "pay: b", "pay: output-denied", "[denied]", "[approved]", "a=False b=True"]
    assert (page.requests, await page.reload()) == (["POST"], shown)
    assert [decision.reason for decision in (await chat.history())[2].decisions.values()] == ["Too much."]


async def test_approval_beside_an_unfinished_call_does_not_stall(page, clerk):
    await clerk(asking(approval("a"), unfinished=["x"]))
    await page.send("Go")
    assert page.parts(type="tool-approval")[0]["input"]["text"] == "Pay a?"
    assert (
        await page.decide()
        == await page.reload()
        == ["> Go", "pay: x", "pay: a", "approval: True", "[approved]", "a=True"]
    )


@pytest.mark.parametrize("order", [1, -1])
async def test_question_and_approval_are_sent_together_in_any_order(page, clerk, order):
    await clerk(asking(approval("a"), InputRequest("q", text="Why?")))
    await page.send("Go")
    first, second = [page.decide, lambda: page.answer(output="So")][::order]
    await first()
    assert page.requests == []
    assert ((await second())[-1], page.requests) == ("a=True q=So", ["POST"])


async def test_tool_that_asks_again_and_acts_after_a_refusal_shows_its_result(page, clerk):
    async def respond(turn):
        await turn.emit(ToolCall("1", "ship"))
        answers = [await ask("Wrap it?", kind="approval"), await ask("Insure it?", kind="approval", tool="ship")]
        await turn.emit(ToolResult("1", "ship", answers))
        return "Sent."

    await clerk(respond)
    await page.send("Go")
    await page.decide(False)
    shown = ["> Go", "ship: [False, False]", "[denied]", "approval: output-denied", "[denied]", "Sent."]
    assert await page.decide(False) == await page.reload() == shown


async def test_question_that_gets_an_error_or_a_message_does_not_loop(page):
    await page.send("ask")
    assert page.own_calls == ["question"]
    await page.answer(state="output-error", errorText="No idea.")
    assert (code_of(page), page.requests) == ("invalid-answer", ["POST"])
    await page.send("Never mind")
    assert code_of(page) == "input-required"
    await page.reload()
    assert await page.answer(output="Ann") == ["> ask", "question: Ann", "[answered]", "Hello, Ann."]
    await page.reload()
    assert page.own_calls == []


@pytest.mark.parametrize("is_manager_first", [True, False])
async def test_user_and_manager_decide_in_any_order(page, clerk, is_manager_first):
    chat = await clerk(asking(approval("a"), approval("m", "managers")))
    await page.send("Go")
    assert len(page.parts(state="approval-requested")) == 1
    if not is_manager_first:
        assert (await page.decide(), page.requests) == (await page.reload(), ["POST"])
    await (await chat.answer({(await chat.pending())[-1].id: True}, user=MANAGER)).result()
    shown = await (page.decide() if is_manager_first else page.call("resumeStream"))
    assert shown == ["> Go", "pay: m", "pay: a", "approval: True", "[approved]", "[approved]", "a=True m=True"]
    assert await page.reload() == shown


@newest_in_ci
async def test_call_shows_the_arguments_that_a_manager_has_edited(page, clerk):
    chat = await clerk(asking(approval("m", "managers")))
    await page.send("Go")
    answers = {(await chat.pending())[0].id: {"approved": True, "arguments": {"euros": 5}}}
    await (await chat.answer(answers, user=MANAGER)).result()
    await page.call("resumeStream")
    assert [part["input"] for part in page.parts(type="tool-pay")] == [{"euros": 5}]


@pytest.mark.parametrize("approved", [True, False])
@newest_in_ci
async def test_answer_from_a_second_tab_is_harmless_if_it_agrees(page, clerk, approved):
    chat = await clerk(payer := Payer())
    await page.send("ask")
    await (await chat.answer({page.decision()["id"]: True})).result()
    shown = await page.decide(approved)
    if not approved:
        assert code_of(page) == "invalid-answer"
        shown = await page.reload()
    assert (shown, payer.payments) == (["> ask", "pay: Paid.", "[approved]", "Done."], 1)


@pytest.mark.parametrize(
    ("respond", "adapter", "expected"),
    [
        (Payer(approvers="managers"), KeepingAdapter, ["pay: output-denied", "[expired]", "Declined."]),
        (shop.respond, KeepingAdapter, []),
        (shop.respond, PlainAdapter, []),
    ],
)
async def test_resuming_fetches_an_expiry(page, clerk, respond, adapter, expected):
    await clerk(respond, adapter, answer_timeout_s=0.3)
    earlier = await page.send("Hi")
    await page.send("ask")
    while "[open]" in await page.call("resumeStream"):  # noqa: ASYNC110 - as a page polls
        await asyncio.sleep(0.05)
    assert await page.call("resumeStream") == await page.reload() == [*earlier, "> ask", *expected]


# -- Retry, Regenerate and edits ---------------------------------------------------------------------------------------


@alternating("retry", [("regenerate",), ("sendMessage",), ("regenerate", {"body": {"force": True}})])
@pytest.mark.parametrize("text", ["pay", "ask"])
async def test_retry_continues_a_failed_turn_without_paying_again(page, clerk, text, retry):
    await clerk(payer := Payer(failures=2))
    await page.send(text)
    if text == "ask":
        await page.decide()
    await page.call(*retry)
    assert page.error.startswith("it failed; the operator")
    await page.open("clerk")
    await page.call("resumeStream")
    assert (page.error[:9], page.requests) == ("it failed", ["GET"])
    shown = [f"> {text}", "pay: Paid.", *["[approved]"] * (text == "ask"), "Done."]
    assert (await page.call(*retry), page.error, payer.payments) == (shown, None, 1)


@newest_in_ci
async def test_retry_leaves_a_managers_failed_decision_to_the_managers(page, clerk):
    chat = await clerk(payer := Payer(failures=1, approvers="managers"))
    assert await page.send("ask") == ["> ask", "pay: input-available", "[open]"]
    answers = {(await chat.pending())[0].id: True}
    with pytest.raises(ConnectionError):
        await (await chat.answer(answers, user=MANAGER)).result()
    assert "[open]" in await page.call("regenerate")
    assert page.error.startswith("it failed")
    await (await chat.answer(answers, user=MANAGER)).result()
    assert (await page.call("resumeStream"), payer.payments) == (["> ask", "pay: Paid.", "[approved]", "Done."], 1)


@newest_in_ci
async def test_only_the_last_turn_is_replaced_and_after_tools_only_by_force(page, clerk):
    await clerk(payer := Payer())
    first = await page.send("Hi")
    paid = await page.send("pay")
    for refused in (
        lambda: page.call("regenerate"),
        lambda: page.edit(2, "No"),
        lambda: page.edit(0, "No", force=True),
    ):
        await refused()
        assert (code_of(page), await page.reload(), payer.payments) == ("not-replaceable", paid, 1)
    assert (await page.call("regenerate", {"body": {"force": True}}), payer.payments) == (paid, 2)
    edited = [*first, "> No", "I remember ['Hi']."]
    assert await page.edit(2, "No", force=True) == await page.call("regenerate") == await page.reload() == edited


@newest_in_ci
async def test_tools_of_a_failed_turn_are_not_forgotten(page, clerk):
    await clerk(payer := Payer(failures=2))
    await page.send("Hi")
    await page.edit(0, "pay")
    await page.edit(0, "No")
    assert (code_of(page), await page.open("clerk")) == ("not-replaceable", ["> pay"])
    assert ((await page.send("And?"))[-1], payer.payments) == ("I remember ['pay'].", 1)


@newest_in_ci
async def test_message_after_a_failed_edit_follows_the_edit(page, clerk):
    async def respond(turn):
        if turn.input.text == "To Rome":
            raise ConnectionError
        return f"I remember {turn.state}."

    await clerk(respond)
    await page.send("To Paris")
    await page.edit(0, "To Rome")
    assert await page.send("Book it") == await page.reload() == ["> To Rome", "> Book it", "I remember ['To Rome']."]


@pytest.mark.parametrize("adapter", [KeepingAdapter, PlainAdapter])
@newest_in_ci
async def test_approval_stands_after_its_turn_has_failed_and_the_chat_goes_on(page, clerk, adapter):
    await clerk(payer := Payer(failures=99), adapter)
    await page.send("ask")
    await page.decide()
    assert ((await page.open("clerk"))[-1], page.parts(state="approval-requested")) == ("[approved]", [])
    await page.send("Hello?")
    kept = ["> ask", "pay: Paid.", "[approved]", "> Hello?", "I remember ['ask']."]
    shown = [line for line in await page.reload() if line != "Well"]
    assert (shown[0], shown[2:4], payer.payments) == (kept[0], kept[2:4], 1)
    assert shown == kept or not adapter.can_keep  # which gets a note instead


@newest_in_ci
async def test_edit_that_is_refused_behind_a_running_turn_leaves_no_trace(page, clerk, client, gate):
    async def respond(turn):
        await shop.think_until(turn, gate)
        return await Payer()(turn)

    await clerk(respond)
    for body in (chat_request("pay"), chat_request("No", messageId="m1")):
        async with stream(client, "/ai-sdk/clerk", "POST", json=body):
            pass
    gate.touch()
    await client.get("/ai-sdk/clerk/c/stream")
    assert [line for line in await page.reload() if line != "Thinking"] == ["> pay", "pay: Paid.", "Done."]
    assert await page.edit(0, "No", force=True) == ["> No", "I remember None."]


@newest_in_ci
async def test_failed_message_is_not_retried_after_later_ones(page):
    await page.send("crash")
    await page.send("Hi")
    await page.call("regenerate", {"messageId": page.messages[0]["id"]})
    assert (code_of(page), await page.reload()) == ("not-replaceable", ["> Hi", "Turn 1"])


# -- Stop and reloads --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_ended", [False, True])
async def test_answer_outlasts_a_disconnect_and_resumes_on_another_server(page, serve, gate, has_ended):
    await page.start("sendMessage", {"text": f"wait {gate}"})
    await page.shows("Thinking")
    await page.call("stop")
    other = await serve()
    page.url = other.base_url
    assert await page.open() == [f"> wait {gate}"]
    if has_ended:
        gate.touch()
        await other.get("/ai-sdk/support/c/stream")
    await page.start("resumeStream")
    gate.touch()
    assert (await page.finish("resumeStream"), page.error) == ([f"> wait {gate}", "Turn 1"], None)


@pytest.mark.parametrize("adapter", [KeepingAdapter, PlainAdapter])
async def test_stop_keeps_the_turn(page, clerk, client, gate, adapter, caplog):
    await clerk(shop.respond, adapter)
    await page.send("Hi")
    await page.start("sendMessage", {"text": f"wait {gate}"})
    await page.shows("Thinking")
    assert (await client.delete("/ai-sdk/clerk/c/stream")).status_code == 204
    shown = await page.finish("sendMessage")
    assert (page.error, page.messages[-1]["metadata"]["stopped"]) == (None, True)
    assert await page.call("resumeStream") == shown
    assert await page.open("clerk") == shown
    assert (await page.send("Hi"))[-1] == ("Turn 3" if adapter.can_keep else "Turn 2")
    assert "ERROR" not in caplog.text


async def test_page_resumes_an_answer_that_a_stopping_server_cuts_off(page, gate, monkeypatch):
    monkeypatch.setattr(event_stream, "STOP_GRACE_S", 0)
    await page.start("sendMessage", {"text": f"wait {gate}"})
    await page.shows("Thinking")
    monkeypatch.setattr(AppStatus, "should_exit", True)
    await page.shows(f"> wait {gate}")  # the replay has begun
    monkeypatch.setattr(AppStatus, "should_exit", False)
    gate.touch()
    assert (await page.finish("sendMessage"), page.error) == ([f"> wait {gate}", "Turn 1"], None)


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 12))])
async def test_page_agrees_with_the_server_after_random_clicks(page, clerk, seed):
    """Only ``force`` lets one message pay twice, and an answer is always what a reload would show."""
    draw, payer, paid = random.Random(seed), Payer(), Counter()
    await clerk(payer, [KeepingAdapter, PlainAdapter][seed % 2])
    for _ in range(40):
        payer.failures, payer.payments, force = draw.random() < 0.3, 0, draw.random() < 0.2
        text, users = draw.choice(["Hi", "pay", "ask"]), [one for one in page.messages if one["role"] == "user"]
        clicks = [("sendMessage", {"text": text})]
        if users:
            edit = {"text": text, "messageId": draw.choice(users[-2:])["id"]}
            clicks += [("sendMessage", edit), ("regenerate", {"body": {"force": force}}), ("sendMessage", None)]
        if users and page.parts(state="approval-requested"):
            clicks += [("addToolApprovalResponse", page.decision(draw.random() < 0.7))] * 3
        shown = await page.call(*draw.choice(clicks), body={"force": force})
        message_id = page.messages[-1]["id"].removesuffix(":answer")
        paid[message_id] = payer.payments + (0 if force else paid[message_id])
        assert paid[message_id] <= 1, shown
        if page.error is None:
            last = outline(page.messages[-2:])
            await page.reload()
            assert outline(page.messages[-2:]) == last
        elif not page.error.startswith("it failed"):
            assert json.loads(page.error)["status"] == 409
            await page.call("load")
