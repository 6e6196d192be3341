"""``answer_timeout_s``: unanswered requests are declined or dismissed, and no finished work is lost."""

import asyncio
from datetime import timedelta
from unittest.mock import AsyncMock

import pytest
from autogen_core import AgentId

from tests.integration.conversations.conformance.script import Log, call, plan, refund, work
from tests.integration.conversations.plain import KeepingAdapter, PlainAdapter, PlainAgent
from tests.integration.conversations.shops import as_job, scripted
from tests.integration.conversations.test_approvers import Clerk
from tests.support.clusters import eventually, within
from tests.unit.runtime.durable.steps.test_users import ANN, BOB, decide, inbox
from zmqagents import ConfigError, InvalidAnswerError, JobNotFoundError, NotApproverError, Retry
from zmqagents.conversations import Conversation, Decision, ask, host
from zmqagents.conversations.messages import DECLINE, ConversationQuery
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.durable.store import approvals
from zmqagents.testing import AgentCluster

pytestmark = [pytest.mark.integration, pytest.mark.slow]

DAY_S = 86_400
AGENT = AgentId("plain", "c1")


class Desk:
    """Ann's conversation, whose requests expire after a day, and a client that outlives its workers."""

    def __init__(self, cluster):
        self.cluster, self.clerk = cluster, Clerk()
        self.client = cluster.runtime(state=cluster.store)
        self.chat = Conversation(self.client, "plain", "c1")
        self.advance = cluster.advance

    async def start(self, agent=None, **options):
        self.worker = self.cluster.runtime(state=self.cluster.store)
        own = {"adapter": KeepingAdapter} if agent is None else {}
        options = {"name": "plain", "answer_timeout_s": DAY_S, **own, **options}
        await host(self.worker, agent or PlainAgent(self.clerk), **options)
        await self.worker.start()
        await within(self.client.wait_for_agents("plain"))

    async def ask(self, text):
        return (await as_job(self.chat, text, user=ANN)).requests

    async def last(self):
        """The last turn's input and response, once nothing is open or scheduled."""
        assert (await self.chat.pending(), await inbox(self.client)) == ([], [])
        assert await self.client.reminders(await self.chat.agent_id()) == []
        return (await self.chat.history())[-2:]


@pytest.fixture
async def desk():
    async with AgentCluster() as cluster:
        desk = Desk(cluster)
        await desk.client.start()
        yield desk


async def test_approval_is_declined_at_its_deadline_by_a_turn_for_the_requester(desk):
    await desk.start()
    [request] = await desk.ask("9000")
    [filed] = await inbox(desk.client)
    assert abs(request.expires - (await desk.chat.history())[-1].finished - timedelta(days=1)) < timedelta(minutes=1)
    assert (request.approval_id, (await desk.chat.pending())[0].expires) == (filed.approval.id, request.expires)
    await desk.advance(DAY_S - 600)
    assert await desk.chat.pending() == [request]
    await desk.advance(1_200)
    given, response = await desk.last()
    assert (given.answers, given.decisions) == ({request.id: False}, {request.id: Decision("expired")})
    assert (response.text, desk.clerk.paid) == (f"[False] for {ANN}", [([False], ANN)])
    with pytest.raises(JobNotFoundError):
        await decide(desk.client, filed, True)


@pytest.mark.parametrize("framework", ["pydantic_ai", "langgraph", "agent_framework"])
async def test_model_hears_of_the_expiry_and_no_finished_tool_repeats(desk, framework, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    await desk.start(scripted(framework).plain(), approvers={"refund": "managers"})
    assert await desk.ask(plan("Hi", [call("work", key="courier", after="")], [call("refund", order=7)]))
    await desk.advance(DAY_S + 600)
    assert (await desk.last())[1].text == "Heard Hi <courier>"
    tools = [line for line in Log(tmp_path / "c1").lines() if not line.startswith("model")]
    assert tools == ["start courier", "end courier"]


async def test_expired_breakpoint_keeps_the_tools_before_it(desk, tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    graphs = scripted("langgraph")
    await desk.start(graphs.create_agent(graphs.Model(), [work, refund], interrupt_before=["tools"]))
    [request] = await desk.ask(plan("Hi", [call("work", key="courier", after="")], [call("refund", order=7)]))
    assert (await desk.chat.send(answers={request.id: True})).requests
    await desk.advance(DAY_S + 600)
    assert (await desk.last())[1].stopped
    assert (await desk.chat.send(plan("again"))).text == "Heard Hi again"


async def test_partial_answers_stand_and_do_not_move_the_deadline(desk):
    await desk.start()
    first, second, question = await desk.ask("1 2 why")
    await desk.advance(DAY_S / 2)
    await as_job(desk.chat, answers={question.id: "Because"}, user=ANN)
    [left] = (await as_job(desk.chat, answers={first.id: True}, user=BOB)).requests
    assert (left.expires, left.approval_id) == (second.expires, second.approval_id)
    await desk.advance(DAY_S / 2 + 600)
    given, _ = await desk.last()
    assert desk.clerk.paid == [([True, False, "Because"], ANN)]
    assert (given.decisions[first.id].user, given.decisions[second.id]) == ("bob", Decision("expired"))


@pytest.mark.parametrize("adapter", [KeepingAdapter, PlainAdapter])
async def test_open_question_is_dismissed_and_kept(desk, adapter):
    await desk.start(adapter=adapter)
    await desk.ask("1 why")
    await desk.advance(DAY_S + 600)
    given, _ = await desk.last()
    assert (given.text, (given.stopped, given.cancelled), desk.clerk.paid) == ("1 why", (True, False), [])


async def test_agent_that_asks_again_is_declined_once_per_message(desk):
    async def insist(turn):
        while not await ask("Pay?", kind="approval"):
            pass

    await desk.start(PlainAgent(insist), adapter=KeepingAdapter)
    for turns in (2, 4):
        await desk.ask("Pay")
        await desk.advance(DAY_S + 600)
        assert await desk.chat.pending()
        await desk.advance(10 * DAY_S)
        assert ((await desk.last())[1].stopped, len(await desk.chat.history())) == (True, 2 * turns)


async def test_requests_are_dismissed_if_the_declining_turn_fails_and_nobody_is_asked_again(desk):
    ended = []
    await desk.start(on_turn_ended=ended.append)
    await desk.ask("9000")
    desk.clerk.failures = 1
    await desk.advance(DAY_S + 600)
    assert (await desk.last())[0].stopped
    assert [(one.outcome, len(one.requests), one.user) for one in ended] == [("succeeded", 1, ANN), ("failed", 0, ANN)]


async def test_approved_turn_that_has_paid_and_failed_is_kept_and_not_declined(desk):
    await desk.start()
    await desk.ask("9000")
    desk.clerk.failures = 1
    await decide(desk.client, *await inbox(desk.client), True)
    await desk.advance(DAY_S + 600)
    assert ((await desk.last())[1].stopped, desk.clerk.paid) == (True, [([True], ANN)])
    assert [decision.user for decision in (await desk.last())[0].decisions.values()] == ["bob"]
    assert len([turn async for turn in desk.chat.turns()]) == 2


async def test_declining_turn_is_retried_like_the_turn_that_has_asked(desk):
    await desk.start()
    await as_job(desk.chat, "9000", user=ANN, retry=Retry(attempts=2, on=ConnectionError))
    desk.clerk.failures = 1
    await desk.advance(DAY_S + 600)
    assert (await desk.last())[1].text == f"[False] for {ANN}"


@pytest.mark.parametrize("close", ["answer", "dismiss", "delete"])
async def test_deadline_goes_with_its_requests_and_spares_later_ones(desk, close):
    await desk.start()
    [request] = await desk.ask("why")
    await (desk.chat.send(answers={request.id: 1}) if close == "answer" else getattr(desk.chat, close)())
    assert await desk.client.reminders(AGENT) == []
    await desk.advance(DAY_S / 2)
    later = await desk.ask("how")
    await desk.advance(DAY_S / 2 + 600)
    assert tuple(await desk.chat.pending()) == later


@pytest.mark.parametrize("text", ["9000", "why"])
@pytest.mark.parametrize("is_in_time", [True, False])
async def test_answer_counts_by_when_it_was_given_while_the_workers_were_down(desk, text, is_in_time):
    await desk.start()
    [request] = await desk.ask(text)
    filed = await inbox(desk.client)
    await desk.worker.stop()
    await desk.advance(0 if is_in_time else 2 * DAY_S)
    if not filed:
        await desk.chat.answer({request.id: True}, user=ANN)
    elif is_in_time:
        await decide(desk.client, *filed, True)
    else:
        assert await inbox(desk.client) == []
        with pytest.raises(JobNotFoundError):
            await decide(desk.client, *filed, True)
    desk.cluster._skipped.skip_ms(2_000 * DAY_S)
    await desk.start(answer_timeout_s=None)  # a deploy doesn't remove a deadline
    await desk.advance(600)
    await desk.last()
    assert (([True], ANN) in desk.clerk.paid) is is_in_time


async def test_late_answer_is_refused_before_the_reminder_has_run(desk):
    await desk.start()
    [request] = await desk.ask("why")
    [reminder] = await desk.client.reminders(AGENT)
    await desk.client.cancel_reminder(AGENT, reminder.name)
    await desk.advance(DAY_S + 1)
    with pytest.raises(InvalidAnswerError, match="the requests have expired"):
        await desk.chat.send(answers={request.id: 1})


async def test_decision_that_is_written_after_the_deadline_has_won_is_refused(desk, monkeypatch):
    await desk.start()
    await desk.ask("9000")
    [filed] = await inbox(desk.client)
    has_checked_time, may_write, write = asyncio.Event(), asyncio.Event(), approvals._decide_turn

    async def write_late(*arguments):
        has_checked_time.set()
        await may_write.wait()
        return await write(*arguments)

    monkeypatch.setattr(approvals, "_decide_turn", write_late)
    deciding = asyncio.ensure_future(decide(desk.client, filed, True))
    await within(has_checked_time.wait())
    desk.clerk.gate.clear()
    advancing = asyncio.ensure_future(desk.advance(DAY_S + 600))
    await eventually(lambda: desk.clerk.paid)  # the declining turn runs, and the record still exists
    may_write.set()
    with pytest.raises(JobNotFoundError):
        await within(deciding)
    desk.clerk.gate.set()
    await advancing
    assert desk.clerk.paid == [([False], ANN)]


async def test_decision_that_was_stored_in_time_stands_although_its_worker_was_not_notified(desk, monkeypatch):
    await desk.start()
    await desk.ask("9000")
    assert await desk.chat.active_turn() is None  # which the worker now has in its cache
    monkeypatch.setattr(internals_of(desk.client)._scheduler(), "announce", AsyncMock())
    await decide(desk.client, *await inbox(desk.client), True)
    [request] = await desk.chat.pending()
    await desk.client.send_message(ConversationQuery(deadline_of=request.id), AGENT)  # the reminder, before any sweep
    await desk.advance(DAY_S + 600)
    assert desk.clerk.paid == [([True], ANN)]


async def test_requester_cannot_decline_in_the_name_of_the_deadline(desk):
    await desk.start()
    [request] = await desk.ask("9000")
    with pytest.raises(NotApproverError):
        await desk.chat.send(answers={request.id: DECLINE}, turn_id="expiry-0", user=ANN)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"answer_timeout_s": 60}, "answer_timeout_s= needs a state store"),
        ({"answer_timeout_s": 0}, "write a number of seconds above 0"),
        ({"on_turn_ended": print}, "on_turn_ended= needs a state store"),
        ({"on_turn_ended": "notify"}, "write a function that takes a TurnEnded"),
        ({"approvers_see_message": 1}, "write True or False"),
    ],
)
async def test_host_refuses_an_option_that_it_cannot_honour(desk, options, text):
    with pytest.raises(ConfigError, match=text):
        await host(desk.cluster.runtime(), PlainAgent(), adapter=PlainAdapter, **options)


async def test_reminder_of_requests_that_were_lost_with_their_state_deletes_itself(desk):
    await desk.start()
    empty = await desk.client.agent_save_state(AGENT)
    await desk.ask("why")
    await desk.client.agent_load_state(AGENT, empty)
    await desk.advance(DAY_S + 600)
    assert await desk.last() == []
