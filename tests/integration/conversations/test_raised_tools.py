"""A tool pays, and then fails its turn. Its approval can still be withdrawn, and the model learns of it."""

import asyncio
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.test_late_answers import expire
from tests.integration.http import clerks
from tests.integration.http.clerks import CLERKS, IN_DOUBT
from tests.support.clusters import eventually, within
from tests.support.timeouts import NEVER_S
from tests.unit.runtime.durable.steps.test_users import ANN, decide, inbox
from zmqagents import JobCancelledError, ReplaceRefusedError, Retry
from zmqagents.conversations import Conversation, Decision, ask, host
from zmqagents.conversations.admission import DECLINED_LATE
from zmqagents.conversations.hosting.failures import FailureRecorder
from zmqagents.conversations.hosting.short_form import EDITED_NOTE, RAISED_CLOSING
from zmqagents.conversations.messages import ConversationQuery
from zmqagents.runtime.api.client import internals_of
from zmqagents.runtime.api.inspection import list_requests
from zmqagents.runtime.durable.attempt.handler import AttemptHandler
from zmqagents.testing import AgentCluster

pytestmark = pytest.mark.integration

DAY_S = 86_400


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


class Desk:
    """A conversation with a clerk, whose bank ``raises`` or ``hangs`` when a test makes it."""

    def __init__(self, runtime, log, caplog, framework="pydantic_ai", bank="raises"):
        self.runtime, self.log, self.caplog, self.framework, self.bank = runtime, log, caplog, framework, bank
        self.chat = Conversation(runtime, "clerk", "ann")

    async def open(self, **options):
        await host(self.runtime, CLERKS[self.framework](), name="clerk", **options)

    async def say(self, text="", **given):
        return await within((await self.chat.submit(text, **given)).result())

    async def fail(self, text="", **given):
        """An attempt's time begins to run only once its tool has paid, however slow the machine is."""
        self.log.add(f"bank {self.bank}")
        timers, payments = [], self.payments
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(AttemptHandler, "_time_out_in", lambda *arguments: timers.append(arguments))
            turn = await self.chat.submit(text, retry=Retry(attempts=1), attempt_timeout_s=NEVER_S, **given)
            await eventually(lambda: self.payments > payments)
        if self.bank == "hangs":
            AttemptHandler._time_out_in(timers[-1][0], 0)
        with pytest.raises(Exception, match=r"the bank has not responded|cancelled after"):
            await within(turn.result())
        self.log.add("bank responds")
        return turn

    async def fail_under_approval(self, **options):
        """Returns the id of the request, which is still open."""
        await self.open(**options)
        [request] = (await self.say("<m1 refund>")).requests
        await self.fail(answers={request.id: True})
        return request.id

    async def cancel_under_approval(self):
        """Cancels the job as an operator does, once its tool has paid. Returns the request and the turn."""
        await self.open()
        [request] = (await self.say("<m1 refund>")).requests
        self.log.add("bank hangs")
        turn = await self.chat.answer({request.id: True})
        await eventually(lambda: self.payments)
        await (await turn.job()).cancel()
        return request, turn

    @property
    def payments(self):
        return sum(line.startswith("did ") for line in self.log.lines())

    @property
    def prompt(self):
        return [line for line in self.log.lines() if line.startswith("prompt ")][-1]

    def outcome(self):
        """The number of payments, and whether the model was told."""
        return self.payments, IN_DOUBT in self.prompt


ENDINGS = [(name, bank) for name in CLERKS for bank in ("raises", "hangs") if (name, bank) != ("agentchat", "raises")]


@pytest.fixture(params=list(map("-".join, ENDINGS)))
def each_desk(request, there, log, caplog):
    return Desk(there, log, caplog, *request.param.split("-"))


@pytest.fixture
def desk(there, log, caplog):
    return Desk(there, log, caplog)


# -- a message -------------------------------------------------------------------------------------------------------


async def test_next_message_keeps_the_turn_and_tells_the_model(each_desk):
    desk = each_desk
    await desk.open()
    turn = await desk.fail("<m1 mail>")
    assert (await desk.say("<m2 mail>")).text == "Answer-m2"
    assert (desk.outcome(), "<m1" in desk.prompt) == ((1, True), True)
    assert [(entry.stopped, entry.failed) for entry in (await desk.chat.history())[1::2]] == [
        (True, True),
        (False,) * 2,
    ]
    await turn.retry()
    with pytest.raises(JobCancelledError, match="has failed, and was kept"):
        await within(turn.result())


async def test_replacing_the_turn_needs_force(each_desk):
    await each_desk.open()
    await each_desk.fail("<m1 mail>", turn_id="m1")
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await each_desk.say("<m2 mail>", replaces="m1")
    await each_desk.say("<m2 mail>", replaces="m1", force=True)
    assert each_desk.outcome() == (2, False)


async def test_retry_runs_the_tool_again(each_desk):
    await each_desk.open()
    turn = await each_desk.fail("<m1 mail>")
    await turn.retry()
    assert (await within(turn.result())).text == "Answer-m1"
    await each_desk.say("<m2>")
    assert each_desk.outcome() == (2, False)


async def test_keep_failed_false_rolls_back(desk):
    await desk.open(keep_failed=False)
    await desk.fail("<m1 mail>")
    await desk.say("<m2 mail>")
    assert desk.outcome() == (2, False)


async def test_failed_send_is_kept(desk):
    await desk.open()
    desk.log.add("bank raises")
    with pytest.raises(Exception, match="the bank"):
        await desk.chat.send("<m1 mail>")
    await desk.say("<m2>")
    assert desk.outcome() == (1, True)


async def test_cancelling_with_keep_tells_the_model(desk):
    await desk.open()
    assert await (await desk.fail("<m1 mail>")).cancel(keep=True)
    await desk.say("<m2 mail>")
    assert desk.outcome() == (1, True)


async def test_retry_that_fails_before_the_tool_does_not_hide_it(desk):
    errors = []

    def options(_):
        if errors:
            raise errors.pop()
        return {}

    await desk.open(options=options)
    turn = await desk.fail("<m1 mail>")
    errors.append(ConnectionError("the database is down"))
    await turn.retry()
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await desk.say("<m2 mail>")
    assert desk.outcome() == (1, True)


async def test_short_form_still_tells_the_model(desk, monkeypatch):
    respond, errors = clerks.respond, [ValueError("the provider refuses this prompt")]

    async def refuse_once(messages):
        if errors:
            raise errors.pop()
        return await respond(messages)

    await desk.open()
    await desk.fail("<m1 mail>")
    monkeypatch.setattr(clerks, "respond", refuse_once)
    await desk.say("<m2 mail>")
    assert (desk.outcome(), "drops the results" in desk.caplog.text) == ((1, True), True)


async def test_turn_is_kept_after_its_job_has_expired(desk):
    await desk.open()
    await expire(desk.runtime, await desk.fail("<m1 mail>"))
    await desk.say("<m2 mail>")
    assert desk.outcome() == (1, True)


@pytest.mark.parametrize("build", [shops.pydantic_ai, shops.langgraph])
async def test_subagent_whose_model_is_down_is_no_tool_in_doubt(there, build):
    async def delegate() -> str:
        """Runs a subagent."""
        task, inner = plan("inner", fail=True), build([])
        return str(
            await (inner.ainvoke({"messages": [task]}) if build is shops.langgraph else run_streamed(inner, task))
        )

    async def run_streamed(agent, task):
        async with agent.run_stream(task) as result:
            return await result.get_output()

    await host(there, build([delegate]), name="shop")
    chat = Conversation(there, "shop", "ann")
    with pytest.raises(Exception, match="is down"):
        await shops.as_job(chat, plan("outer", [call("delegate")]))
    assert (await shops.as_job(chat, plan("next"))).text == "Heard next"


# -- an approval -----------------------------------------------------------------------------------------------------


async def test_decline_is_accepted_and_the_model_reads_of_the_earlier_attempt(each_desk):
    desk = each_desk
    request_id = await desk.fail_under_approval()
    await desk.say(answers={request_id: {"approved": False, "reason": "Too late."}})
    assert (desk.outcome(), f"Too late. {DECLINED_LATE}" in desk.prompt) == ((1, True), True)
    assert (await desk.chat.history())[-2].decisions[request_id].reason == "Too late."


async def answers_in(desk):
    """Each answer in the history, and whether its turn is in doubt."""
    return [(entry.answers, entry.in_doubt) for entry in await desk.chat.history() if entry.answers is not None]


async def test_history_keeps_the_approval_and_records_no_decline(each_desk):
    request_id = await each_desk.fail_under_approval()
    await each_desk.say(answers={request_id: False})
    assert await answers_in(each_desk) == [({request_id: True}, True), ({}, False)]
    assert (await each_desk.chat.history())[-2].decisions == {request_id: Decision()}


async def test_replacing_the_message_drops_the_failed_approval_with_its_exchange(desk):
    await desk.say(answers={await desk.fail_under_approval(): False})
    await desk.say("<m2>", replaces=(await desk.chat.history())[0].turn_id, force=True)
    assert [entry.cancelled for entry in (await desk.chat.history())[::2]] == [True, True, True, False]
    assert "<m1" not in desk.prompt


@pytest.mark.parametrize("ending", ["replacement", "dismissal"])
async def test_history_has_the_approval_although_the_model_is_to_forget_it(desk, ending):
    request_id = await desk.fail_under_approval()
    if ending == "dismissal":
        await desk.chat.dismiss(keep=False)
    else:
        await desk.say("<m2>", replaces=(await desk.chat.history())[0].turn_id, force=True)
    assert await answers_in(desk) == [({request_id: True}, True)]
    assert all(entry.cancelled for entry in (await desk.chat.history())[:4])


async def test_failed_call_keeps_its_approval_although_a_decline_reuses_its_id(desk):
    await desk.open()
    [request] = (await desk.say("<m1 refund>", turn_id="m1")).requests
    desk.log.add("bank raises")
    with pytest.raises(Exception, match="the bank"):
        await desk.chat.send(answers={request.id: True}, turn_id="a")
    await desk.chat.send(answers={request.id: False}, turn_id="a")
    assert [entry.turn_id for entry in (await desk.chat.history())[::2]] == ["m1", "a~failed", "a"]


@pytest.mark.parametrize("ending", ["decline", "late decline", "dismissal"])
async def test_history_keeps_an_approval_whose_job_an_operator_has_cancelled_in_the_tool(desk, ending):
    request, turn = await desk.cancel_under_approval()
    if ending == "late decline":
        await within(_until_noted(desk))
        await expire(desk.runtime, turn)
    if "decline" in ending:
        await desk.say(answers={request.id: False})
    else:
        await desk.chat.dismiss()
        await desk.say("<m2>")
    assert ((await answers_in(desk))[0], desk.outcome()) == (({request.id: True}, True), (1, True))


@pytest.mark.parametrize("ending", ["decline", "dismissal"])
async def test_history_keeps_an_approval_whose_host_has_not_seen_its_job_end(desk, monkeypatch, ending):
    monkeypatch.setattr(FailureRecorder, "_end_answering_job", AsyncMock())  # as if its worker had crashed
    request, _ = await desk.cancel_under_approval()
    if ending == "decline":
        await desk.say(answers={request.id: False})
    else:
        await desk.chat.dismiss()
    assert (await answers_in(desk))[0] == ({request.id: True}, True)


async def test_same_approval_runs_the_tool_again(each_desk):
    request_id = await each_desk.fail_under_approval()
    await each_desk.say(answers={request_id: True})
    assert each_desk.outcome() == (2, False)
    assert await answers_in(each_desk) == [({request_id: True}, True), ({request_id: True}, False)]


async def test_retried_approval_is_one_turn(desk):
    await desk.open()
    [request] = (await desk.say("<m1 refund>")).requests
    turn = await desk.fail(answers={request.id: True})
    await turn.retry()
    await within(turn.result())
    assert await answers_in(desk) == [({request.id: True}, False)]


async def test_dismissal_keeps_the_approval_in_the_history(each_desk):
    request_id = await each_desk.fail_under_approval()
    await each_desk.chat.dismiss()
    assert await answers_in(each_desk) == [({request_id: True}, True)]
    assert (await each_desk.chat.pending(), (await each_desk.chat.history())[-1].requests) == ([], ())


@pytest.mark.parametrize("keep", [None, False])
async def test_dismissal_tells_the_model_unless_it_is_to_forget(each_desk, keep):
    await each_desk.fail_under_approval()
    assert await each_desk.chat.dismiss(keep=keep)
    await each_desk.say("<m2>")
    assert each_desk.outcome() == (1, keep is None)


@pytest.mark.parametrize("framework", ["pydantic_ai", "langgraph"])
async def test_other_arguments_are_accepted_and_the_next_message_tells_the_model(desk, framework):
    desk.framework = framework
    await desk.say(answers={await desk.fail_under_approval(): {"approved": True, "arguments": {}}})
    await desk.say("<m2>")
    await desk.say("<m3>")
    assert (desk.payments, desk.prompt.count(EDITED_NOTE)) == (2, 1)


async def test_replacing_the_message_that_has_asked_needs_force(desk):
    await desk.fail_under_approval()
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await desk.say("<m2>", replaces=(await desk.chat.history())[0].turn_id)


@pytest.mark.parametrize("framework", CLERKS)
async def test_deadline_declines_as_a_person_does(log, caplog, framework):
    async with AgentCluster() as cluster, cluster.runtime(state=cluster.store) as runtime:
        desk = Desk(runtime, log, caplog, framework, "hangs" if framework == "agentchat" else "raises")
        await desk.fail_under_approval(answer_timeout_s=DAY_S)
        await cluster.advance(DAY_S + 600)
        assert desk.outcome() == (1, True)


async def test_tool_that_raises_after_a_question_is_kept_as_in_doubt(there):
    async def refund() -> str:
        await ask("Which account?")
        raise TimeoutError

    await host(there, shops.pydantic_ai([refund]), name="shop")
    chat = Conversation(there, "shop", "ann")
    [request] = (await shops.as_job(chat, plan("refund", [call("refund")]))).requests
    with pytest.raises(TimeoutError):
        await shops.as_job(chat, answers={request.id: "Mine."})
    await chat.dismiss(keep=True)
    assert RAISED_CLOSING in str(await chat.export_messages())


async def test_approver_can_decline_after_a_failed_approval(desk):
    await desk.open(approvers={"refund": "managers"})
    await desk.say("<m1 refund>", user=ANN)
    desk.log.add("bank raises")
    await decide(desk.runtime, *await inbox(desk.runtime), True)
    await eventually(lambda: desk.payments)
    await within(_until_idle(desk.chat))
    [listed] = await list_requests(internals_of(desk.runtime).records().store)
    assert listed.note == "'bob' has approved this, but that turn did not finish: the tool may have acted"
    await decide(desk.runtime, *await inbox(desk.runtime), False)
    await within(_until_idle(desk.chat))
    assert desk.outcome() == (1, True)
    approval, withdrawal = (await desk.chat.history())[2::2]
    assert (list(approval.answers.values()), withdrawal.answers) == ([True], {})
    assert [decision.user for entry in (approval, withdrawal) for decision in entry.decisions.values()] == ["bob"] * 2


async def _until_noted(desk):
    """The handler of a cancelled job notes its end a moment later."""
    asked, agent = ConversationQuery(), await desk.chat.agent_id()
    while not (await desk.runtime.send_message(asked, agent)).has_raised:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def _until_idle(chat):
    if (turn := await chat.active_turn()) is not None:
        with suppress(Exception):
            await turn.result()
