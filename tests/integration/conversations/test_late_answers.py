"""An answer that comes after a failed answer's job has expired, and with it the record of its finished tools."""

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.shops import as_call, as_job
from tests.support.clusters import eventually, within
from zmqagents import InvalidAnswerError, ReplaceRefusedError, User
from zmqagents.conversations import Conversation, ask, host
from zmqagents.errors import JobNotFoundError
from zmqagents.runtime.runtime import internals_of

pytestmark = pytest.mark.integration

LOST = "no longer stored"


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


def asking(approvers=None):
    async def refund(order: int) -> str:
        """Asks first."""
        is_approved = await ask("Refund?", kind="approval", approvers=approvers, rerun_declined=True)
        return await script.refund(order) if is_approved else "<denied>"

    return [refund]


async def open_request(runtime, agent, **options):
    await host(runtime, agent, name="shop")
    chat = Conversation(runtime, "shop", "ann")
    [request] = (await within(as_job(chat, plan("hi", [call("refund", order=7)], **options), turn_id="hi"))).requests
    return chat, request.id


async def fail(chat, answers, turn_id="first", **options):
    turn = await chat.answer(answers, turn_id=turn_id, **options)
    with pytest.raises(Exception, match="is down"):
        await within(turn.result())
    return turn


async def expire(runtime, turn):
    """As the purge does after ``retention_s``, which takes seconds."""
    records = internals_of(runtime).records()
    found = await records.store.list_records("", "", 10_000)
    await records.delete(one.key for one in found if turn.id in one.key)
    with pytest.raises(JobNotFoundError):
        await turn.status()


@pytest.mark.parametrize("approvers", [None, "managers"])
@pytest.mark.parametrize("build", shops.FRAMEWORKS)
async def test_late_answer_is_refused_and_a_dismissal_tells_the_model(there, build, approvers, log):
    chat, request = await open_request(there, build(asking(approvers)), fail=True)
    user = {"user": User("meg", ["managers"])} if approvers else {}
    await expire(there, await fail(chat, {request: True}, **user))
    log.add("repaired")

    for take, answer, turn_id in [(as_job, True, "first"), (as_job, False, "second"), (as_call, True, "third")]:
        with pytest.raises(InvalidAnswerError, match="tools may have finished"):
            await within(take(chat, answers={request: answer}, turn_id=turn_id, **user))
    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await within(as_call(chat, plan("again"), replaces="hi"))
    assert await chat.dismiss()

    assert (await within(as_job(chat, plan("bye")))).text.startswith("Heard hi bye")
    assert log.lines().count("refund 7") == 1


@pytest.mark.parametrize("framework", ["pydantic_ai", "langgraph", "agent_framework"])
async def test_late_answer_to_a_frameworks_own_approval_is_refused_by_the_next_host(
    cluster, there, store, framework, log
):
    agent = shops.scripted(framework).plain()
    chat, request = await open_request(there, agent, hold=1)
    turn = await chat.answer({request: True}, turn_id="first")
    await eventually(lambda: "model hi 1" in log.lines())
    await within(turn.cancel())
    await there.close()
    later = await cluster.host(state=store)
    await host(later, agent, name="shop")
    chat = Conversation(later, "shop", "ann")
    await expire(later, chat.turn("first"))

    with pytest.raises(InvalidAnswerError, match="retention_s"):
        await within(as_job(chat, answers={request: True}))
    assert log.lines().count("refund 7") == 1


async def test_late_answer_runs_if_the_failed_one_had_finished_no_tool(there, log):
    outages = [ConnectionError("the database is down")]

    def options(turn):
        if turn.input.answers and outages:
            raise outages.pop()
        return {}

    await host(there, shops.scripted("pydantic_ai").plain(), name="shop", options=options)
    chat = Conversation(there, "shop", "ann")
    [request] = (await within(as_job(chat, plan("hi", [call("refund", order=7)])))).requests
    await expire(there, await fail(chat, {request.id: True}))

    assert (await within(as_job(chat, answers={request.id: True}))).text == "Heard hi <refunded 7>"


async def test_answer_continues_the_latest_failed_one_although_an_earlier_one_has_expired(there, log):
    chat, request = await open_request(there, shops.pydantic_ai(asking()), fail=True)
    first = await fail(chat, {request: True})
    await fail(chat, {request: True}, "second")
    await expire(there, first)
    log.add("repaired")

    assert (await within(as_job(chat, answers={request: True}))).text == "Heard hi <refunded 7>"
    assert log.lines().count("refund 7") == 1


async def test_answer_is_refused_if_only_an_earlier_failed_one_is_retained(there):
    chat, request = await open_request(there, shops.pydantic_ai(asking()), fail=True)
    await fail(chat, {request: True})
    await expire(there, await fail(chat, {request: True}, "second"))

    with pytest.raises(InvalidAnswerError, match=LOST):
        await within(as_job(chat, answers={request: True}))


async def test_late_approval_overrules_a_failed_rejection_with_a_warning(there, log, caplog):
    chat, request = await open_request(there, shops.pydantic_ai(asking()), fail=True)
    await expire(there, await fail(chat, {request: False}))
    log.add("repaired")

    assert (await within(as_job(chat, answers={request: True}))).text == "Heard hi <refunded 7>"
    assert "will repeat the tools that ran after the rejection" in caplog.text
