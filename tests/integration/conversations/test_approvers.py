"""Requests that somebody other than a conversation's user decides."""

import asyncio

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.support.clusters import eventually, within
from tests.unit.runtime.durable.steps.test_users import ANN, BOB, CAROL, DAVE, decide, inbox
from zmqagents import (
    AlreadyDecidedError,
    ConfigError,
    InputRequiredError,
    InvalidAnswerError,
    JobCancelledError,
    JobNotFoundError,
    NotApproverError,
    ReplaceRefusedError,
    Retry,
    StateError,
    current_user,
    wait_for_signal,
)
from zmqagents.conversations import Conversation, InputRequest, TurnResponse, ask, current_turn, host
from zmqagents.runtime.context import user_prefix

pytestmark = pytest.mark.integration


class Clerk:
    """Each word of the message is a request: for the managers if it is a number, and else for the user."""

    def __init__(self):
        self.paid = []
        self.failures = 0
        self.gate = asyncio.Event()
        self.gate.set()

    async def __call__(self, turn):
        answers = await asyncio.gather(*map(self._ask, turn.input.text.split()))
        await turn.step("pay", lambda: self._pay(answers))
        await turn.step("wait", lambda: asyncio.sleep(0))
        await self.gate.wait()
        if self.failures:
            self.failures -= 1
            raise ConnectionError
        return f"{answers} for {current_turn().user}"

    async def _pay(self, answers):
        self.paid.append((answers, current_user()))

    async def _ask(self, word):
        if word.isdigit():
            return await ask(f"Pay {word}?", kind="approval", arguments=int(word), approvers="managers")
        return await ask(word)


@pytest.fixture
def clerk():
    return Clerk()


@pytest.fixture
async def chat(hosted, clerk):
    return await hosted(clerk, adapter=KeepingAdapter)


async def latest(chat):
    return await anext(chat.turns())


async def continued(chat):
    return await within((await latest(chat)).result())


async def test_only_an_approver_answers_and_the_turn_continues_as_the_requester(here, chat, clerk):
    [request] = (await chat.send("9000", user=ANN)).requests
    assert request.approvers == "managers"
    for user in (ANN, DAVE, None):
        with pytest.raises(NotApproverError):
            await chat.answer({request.id: True}, user=user)
        with pytest.raises(NotApproverError):
            await chat.send(answers={request.id: True}, user=user)
    with pytest.raises(InputRequiredError):
        await chat.send("Hello", user=ANN)
    turn = await chat.answer({request.id: True}, user=BOB)
    assert ((await within(turn.result())).text, clerk.paid) == ("[True] for ann", [([True], ANN)])
    decision = (await chat.history())[-2].decisions[request.id]
    assert (decision.user, decision.time <= (await turn.status()).finished) == ("bob", True)
    assert (await (await turn.job()).steps())[0].name.startswith("decided by bob")
    assert [job.id async for job in here.jobs(await chat.agent_id())] == [turn.id]


@pytest.mark.parametrize("is_owner_last", [False, True])
async def test_answers_are_collected_singly_across_restarts(cluster, here, there, chat, clerk, is_owner_last):
    name = (await chat.send("1 2 name", user=ANN)).requests[2]
    one, two = sorted(await inbox(here), key=lambda request: request.content.arguments)
    if not is_owner_last:
        assert len((await chat.send(answers={name.id: "Ann"}, user=ANN)).requests) == 2
    await decide(here, two, {"approved": False, "reason": "Too much"}, CAROL)
    assert "Pay 2?" not in [request.text for request in (await continued(chat)).requests]
    assert [request.approval.id for request in await inbox(here)] == [one.approval.id]
    await here.close()
    await there.close()

    again = await cluster.host(state=there.config.state)
    await decide(again, one, True)
    await host(again, PlainAgent(clerk), adapter=KeepingAdapter)
    chat = Conversation(again, "plain", "ann")
    if is_owner_last:
        assert ((await continued(chat)).requests, clerk.paid) == ((name,), [])
        await chat.answer({name.id: "Ann"}, user=ANN)
    assert (await continued(chat)).text == "[True, False, 'Ann'] for ann"
    decisions = (await chat.history())[-2].decisions.values()
    assert {(one.user, one.reason) for one in decisions} == {("bob", ""), ("carol", "Too much")}
    assert (await inbox(again), len(clerk.paid)) == ([], 1)


async def test_decisions_that_come_together_continue_the_turn_once(here, chat, clerk):
    await chat.send("1 2 3", user=ANN)
    await asyncio.gather(*(decide(here, request, True) for request in await inbox(here)))
    responses = [await within(turn.result()) async for turn in chat.turns()]
    assert sorted(len(one.requests) for one in responses) == [0, 1, 2]
    assert clerk.paid == [([True] * 3, ANN)]


async def test_first_decision_stands_on_every_path(here, chat, clerk):
    [asked, _] = (await chat.send("1 name", user=ANN)).requests
    [request] = await inbox(here)
    with pytest.raises(InvalidAnswerError, match="True or False"):
        await decide(here, request, "no")
    with pytest.raises(InvalidAnswerError, match="can't be edited"):
        await decide(here, request, {"approved": True, "arguments": {}})
    outcomes = await asyncio.gather(
        decide(here, request, True), decide(here, request, False, CAROL), return_exceptions=True
    )
    assert {type(one) for one in outcomes} == {type(None), AlreadyDecidedError}
    with pytest.raises(AlreadyDecidedError):
        await chat.send(answers={asked.id: True}, user=CAROL)


@pytest.mark.parametrize("how", ["dismiss", "keep", "replace", "delete"])
async def test_withdrawing_a_request_voids_its_decisions(here, chat, clerk, how):
    await chat.send("1 2", user=ANN, turn_id="m1")
    decided, undecided = await inbox(here)
    await decide(here, decided, True)
    await continued(chat)
    if how == "delete":
        await chat.delete()
    elif how != "replace":
        assert await chat.dismiss(keep=how == "keep")
    response = await chat.send("1 2", user=ANN, replaces="m1" if how == "replace" else None)
    with pytest.raises(JobNotFoundError):
        await decide(here, undecided, True)
    assert (len(response.requests), len(await inbox(here)), clerk.paid) == (2, 2, [])


async def test_automatic_retry_keeps_a_decision_and_a_manual_one_voids_it(here, chat, clerk):
    [asked] = (await chat.send("1", user=ANN)).requests
    clerk.failures = 2
    turn = await chat.answer({asked.id: True}, user=BOB, retry=Retry(attempts=2, on=ConnectionError, backoff_s=0))
    with pytest.raises(ConnectionError):
        await within(turn.result())
    assert clerk.failures == 0
    await turn.retry()
    with pytest.raises(InvalidAnswerError, match="voids"):
        await within(turn.result())
    [request] = await inbox(here)
    await decide(here, request, True, CAROL)
    assert ((await continued(chat)).text, len(clerk.paid)) == ("[True] for ann", 1)


async def test_requester_can_not_use_a_decision_twice_by_cancelling_its_turn(here, chat, clerk):
    [_, name] = (await chat.send("1 name", user=ANN)).requests
    await decide(here, (await inbox(here))[0], True)
    await continued(chat)
    clerk.gate.clear()
    turn = await chat.answer({name.id: "Ann"}, user=ANN)
    while len(await (await turn.job()).steps()) < 3:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert await inbox(here) == []
    await turn.cancel()
    with pytest.raises(JobCancelledError):
        await turn.result()
    clerk.gate.set()
    [asked_again] = (await chat.send(answers={name.id: "Ann"}, user=ANN)).requests
    assert (asked_again.text, len(clerk.paid), len(await inbox(here))) == ("Pay 1?", 1, 1)


async def test_cancelled_turn_that_is_approved_again_repeats_no_tool(here, chat, clerk):
    await chat.send("1", user=ANN)
    clerk.gate.clear()
    await decide(here, (await inbox(here))[0], True)
    turn = await latest(chat)
    while len(await (await turn.job()).steps()) < 3:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    await turn.cancel()
    clerk.gate.set()
    await decide(here, (await inbox(here))[0], True)
    assert ((await continued(chat)).text, len(clerk.paid)) == ("[True] for ann", 1)


async def test_stopping_an_approved_turn_with_keep_ends_its_request(here, chat, clerk):
    await chat.send("1", user=ANN)
    clerk.gate.clear()
    await decide(here, (await inbox(here))[0], True)
    await eventually(lambda: clerk.paid)
    assert await (await latest(chat)).cancel(keep=True)
    assert (await chat.pending(), await inbox(here), (await chat.history())[-1].stopped) == ([], [], True)


async def test_request_that_its_conversation_has_lost_leaves_the_inbox(here, chat):
    await chat.send("1", user=ANN)
    await here.agent_load_state(await chat.agent_id(), {"agent": None})
    await decide(here, (await inbox(here))[0], True)
    with pytest.raises(InvalidAnswerError):
        await continued(chat)
    assert await inbox(here) == []


async def test_owner_of_the_key_is_the_requester_if_the_server_named_none(here, chat):
    await Conversation(here, "plain", user_prefix("ann") + "c").send("1")
    assert (len(await inbox(here, ANN)), len(await inbox(here, BOB))) == (0, 1)


async def test_wait_inside_a_turn_shows_nothing_of_the_conversation(here, hosted):
    async def respond(turn):
        return str(await wait_for_signal("approval", approvers="managers"))

    turn = await (await hosted(respond)).submit("My secret", user=ANN)
    while not (requests := await inbox(here)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert "secret" not in repr(requests)
    await decide(here, requests[0], True)
    assert (await within(turn.result())).text == "True"


async def test_request_from_before_its_tool_had_approvers_is_guarded_too(cluster, store, here, there, hosted):
    class AskingAdapter(PlainAdapter):
        def why_unguarded(self, tool):
            return None

    async def respond(turn):
        return str(turn.input.answers or "") or TurnResponse(requests=(InputRequest("r", "approval", tool="pay"),))

    chat = await hosted(respond)
    [request] = (await chat.send("Pay", user=ANN)).requests
    await there.close()
    await host(
        await cluster.host(state=store), PlainAgent(respond), adapter=AskingAdapter, approvers={"pay": "managers"}
    )
    with pytest.raises(NotApproverError):
        await chat.send(answers={request.id: True}, user=ANN)
    await decide(here, (await inbox(here))[0], True)
    assert (await continued(chat)).text == "{'r': True}"


async def test_approvers_that_nothing_could_enforce_are_refused(cluster, there, clerk):
    for approvers in ("managers", {"pay": ["managers"]}, {"pay": "managers"}):
        with pytest.raises(ConfigError, match="approvers="):
            await host(there, PlainAgent(), adapter=PlainAdapter, approvers=approvers)
    without_store = await cluster.host()
    await host(without_store, PlainAgent(clerk), adapter=PlainAdapter)
    with pytest.raises(StateError, match="needs a state store"):
        await Conversation(without_store, "plain", "ann").send("1")


async def failed_approval(chat, clerk, **options):
    """Bob approves, the clerk pays, and the turn fails. Returns the request's id and that turn."""
    [asked] = (await chat.send("1", user=ANN, turn_id="asking")).requests
    clerk.failures = 1
    turn = await chat.answer({asked.id: True}, user=BOB, **options)
    with pytest.raises((ConnectionError, JobNotFoundError)):
        await within(turn.result())
    return asked.id, turn


async def test_decision_that_contradicts_a_payment_is_refused(here, chat, clerk):
    request_id, _ = await failed_approval(chat, clerk)
    [request] = await inbox(here)
    with pytest.raises(AlreadyDecidedError, match=r"'bob' has answered true.*give the same answer"):
        await decide(here, request, False, CAROL)
    with pytest.raises(AlreadyDecidedError, match="give the same answer"):
        await chat.send(answers={request_id: False}, user=CAROL)
    await decide(here, request, {"approved": True, "reason": "As Bob"}, CAROL)
    assert ((await continued(chat)).text, len(clerk.paid)) == ("[True] for ann", 1)


async def test_decision_under_which_no_tool_has_finished_can_be_reversed(here, hosted):
    async def respond(turn):
        if await ask("Pay?", kind="approval", approvers="managers"):
            raise ConnectionError
        return "Declined"

    chat = await hosted(respond)
    await chat.send("Pay", user=ANN)
    await decide(here, (await inbox(here))[0], True)
    with pytest.raises(ConnectionError):
        await continued(chat)
    await decide(here, (await inbox(here))[0], False, CAROL)
    assert (await continued(chat)).text == "Declined"


async def test_payment_is_not_repeated_after_its_job_has_expired(here, chat, clerk):
    request_id, turn = await failed_approval(chat, clerk, retention_s=0.001)
    with pytest.raises(JobNotFoundError):
        while True:
            await turn.status()
            await asyncio.sleep(0.02)
    with pytest.raises(AlreadyDecidedError, match="no longer stored"):
        await decide(here, (await inbox(here))[0], True, CAROL)
    with pytest.raises(AlreadyDecidedError, match="no longer stored"):
        await within((await chat.answer({request_id: True}, user=CAROL)).result())
    with pytest.raises(AlreadyDecidedError, match="no longer stored"):
        await chat.send(answers={request_id: True}, user=CAROL)
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await chat.send("1", user=ANN, replaces="asking")
    assert await chat.dismiss()
    assert (len(clerk.paid), await inbox(here)) == (1, [])
    assert (await chat.history())[-1].stopped


async def test_dismissal_after_a_payment_shows_who_has_approved_it(here, chat, clerk):
    request_id, _ = await failed_approval(chat, clerk)
    assert await chat.dismiss()
    answer = (await chat.history())[-2]
    assert (answer.decisions[request_id].user, answer.stopped, await inbox(here)) == ("bob", True, [])


async def test_dismissal_keeps_a_payment_although_the_adapter_can_not(hosted, clerk):
    chat = await hosted(clerk)
    await failed_approval(chat, clerk)
    assert await chat.dismiss()
    assert [entry.stopped for entry in await chat.history()] == [False, False, True, True]
