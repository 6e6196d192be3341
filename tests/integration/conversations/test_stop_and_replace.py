"""Stop with ``keep=True``, and Regenerate with ``replaces=``. The conformance tests do both through a kill -9."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.support.clusters import endpoint_of, eventually, within
from zmqagents import BlockingClient, JobCancelledError, JobError, ReplaceRefusedError, Retry
from zmqagents.conversations import InputRequest, TurnResponse, Usage, ask, host

pytestmark = pytest.mark.integration

LATER = Retry(backoff_s=3_600)


class Clerk:
    """Each word of a message is an action. It responds with all that it remembers."""

    def __init__(self):
        self.calls = []

    async def call(self, word):
        self.calls.append(word)
        if word == "hang":
            await asyncio.Event().wait()
        if word == "fail":
            raise ConnectionError
        if word == "ask":
            await ask("May I?", kind="approval")
        return f"<{word}>"

    async def respond(self, turn):
        words = turn.input.text.split() if turn.input.answers is None else ["refund", *turn.input.answers.values()]
        for word in words:
            if word == "request":
                return TurnResponse(requests=(InputRequest("next"),))
            if word in ("refund", "hang", "fail", "ask"):
                turn.remembered.append(await turn.step(word, lambda word=word: self.call(word)))
            if word == "think":
                await turn.step(word, lambda word=word: self.call(word), usage=lambda _: Usage(3, 1))
        return ", ".join(turn.state or ())


@pytest.fixture
def clerk():
    return Clerk()


@pytest.fixture
async def ann(hosted, clerk):
    return await hosted(clerk.respond, adapter=KeepingAdapter)


async def remembered(chat):
    return (await within(chat.send("well?"))).text


async def failed_once(turn):
    assert (await within(anext(turn.parts(with_status=True)))).last_error
    return turn


# -- keep --------------------------------------------------------------------------------------------------------------


async def test_stopped_turn_keeps_its_message_and_finished_calls(ann, clerk):
    turn = await ann.submit("think refund hang", turn_id="m1")
    await eventually(lambda: "hang" in clerk.calls)

    assert [await turn.cancel(keep=True) for _ in range(2)] == [True, True]
    assert (await turn.status()).state == "cancelled"
    assert [(one.stopped, one.usage) for one in await ann.history()] == [(True, Usage()), (True, Usage(3, 1))]
    assert await remembered(ann) == "think refund hang, <refund>"
    assert [one.id async for one in ann.turns()] == ["m1"]
    with pytest.raises(JobCancelledError, match="was stopped"):
        await ann.send("think refund hang", turn_id="m1")
    assert clerk.calls == ["think", "refund", "hang"]


async def test_turn_that_waits_for_a_retry_is_kept_before_the_next_one_runs(ann, clerk):
    turn = await failed_once(await ann.submit("think refund fail", retry=LATER))
    behind = await ann.submit("b")

    assert await turn.cancel(keep=True)
    assert (await within(behind.result())).text == "think refund fail, <refund>"
    assert clerk.calls == ["think", "refund", "fail"]
    assert (await ann.history())[1].usage == Usage(3, 1)


async def test_retry_that_is_stopped_before_it_has_caught_up_keeps_what_the_first_attempt_did(hosted, clerk):
    starts = []

    async def slow_second_start(turn):
        starts.append(turn)
        if len(starts) == 2:
            await asyncio.Event().wait()
        return {}

    ann = await hosted(clerk.respond, adapter=KeepingAdapter, options=slow_second_start)
    turn = await ann.submit("refund fail", retry=Retry(backoff_s=0.01))
    await eventually(lambda: len(starts) == 2)

    assert await turn.cancel(keep=True)
    assert await remembered(ann) == "refund fail, <refund>"


async def test_stopping_a_later_turn_leaves_the_earlier_one_its_steps(ann, clerk):
    first = await failed_once(await ann.submit("refund fail", retry=LATER))
    second = await ann.submit("refund hang")

    assert await within(second.cancel(keep=True))
    assert await ann.history() == []
    assert await first.cancel(keep=True)
    assert await remembered(ann) == "refund fail, <refund>, refund hang"
    assert clerk.calls == ["refund", "fail"]


async def test_failed_turn_that_has_submitted_a_job_can_be_kept(hosted, there, clerk):
    async def respond(turn):
        if "fail" in turn.input.text:
            await turn.step("delegate", delegate)
        return await clerk.respond(turn)

    async def delegate():
        await there.submit("work", AgentId("plain", "other"))

    ann = await hosted(respond, adapter=KeepingAdapter)
    turn = await failed_once(await ann.submit("refund fail", retry=LATER))

    assert await turn.cancel(keep=True)
    assert await remembered(ann) == "refund fail, <refund>"


async def test_failed_turn_can_be_kept_and_a_finished_one_needs_no_keeping(ann):
    finished, failed = await ann.submit("b"), await ann.submit("refund fail")
    with pytest.raises(ConnectionError):
        await within(failed.result())

    assert [await finished.cancel(keep=True), await failed.cancel(keep=True)] == [False, True]
    assert await remembered(ann) == "b, refund fail, <refund>"


@pytest.mark.parametrize("text", ["refund request", "refund ask refund"])
@pytest.mark.parametrize("by_id", [True, False])
async def test_dismissed_requests_keep_what_has_led_to_them(ann, clerk, text, by_id):
    turn = await ann.submit(text)
    await turn.result()

    assert await (turn.cancel(keep=True) if by_id else ann.dismiss(keep=True))
    assert (await ann.pending(), await ann.dismiss(keep=True)) == ([], False)
    assert await remembered(ann) == f"{text}, <refund>"
    assert clerk.calls == text.replace("request", "").split()[:2]


@pytest.mark.parametrize("by_id", [True, False])
async def test_dismissal_keeps_what_an_unfinished_answer_has_done(ann, clerk, by_id):
    turn = await ann.submit("request")
    [request] = (await turn.result()).requests
    answer = await failed_once(await ann.answer({request.id: "fail"}, retry=LATER))

    assert await (turn.cancel(keep=True) if by_id else ann.dismiss(keep=True))
    assert (await answer.status()).state == "cancelled"
    assert await remembered(ann) == "request, <refund>"
    assert clerk.calls == ["refund", "fail"]


async def test_turn_is_stopped_while_its_agent_has_no_host(ann, clerk, cluster, there, store):
    turn = await failed_once(await ann.submit("refund fail", turn_id="m1", retry=LATER))
    await ann.submit("b", turn_id="m2")
    await within(there.close())
    ann = type(ann)(await cluster.host(state=store), "plain", "ann")

    assert await ann.turn(turn.id).cancel(keep=True)
    await host(await cluster.host(state=store), PlainAgent(clerk.respond), adapter=KeepingAdapter)
    assert (await within(ann.turn("m2").result())).text == "refund fail, <refund>"


async def test_adapter_that_cannot_keep_gets_a_note_with_the_next_message(hosted):
    async def respond(turn):
        return str(await ask("May I?")) if turn.input.text == "ask" else turn.input.text

    ann = await hosted(respond)
    await ann.send("ask")
    assert await ann.dismiss(keep=True)
    assert (await ann.send("b")).text == "[An earlier turn has ended early. Its message was: ask]\n\nb"


# -- replaces ----------------------------------------------------------------------------------------------------------


async def test_last_turn_is_replaced_again_and_again(ann):
    await ann.send("a")
    await ann.send("b", turn_id="m1")
    for _ in range(2):
        assert (await (await ann.submit("c", turn_id="m2", replaces="m1")).result()).text == "a"
    await ann.send("d", turn_id="m3", replaces="m2")

    assert await remembered(ann) == "a, d"
    assert [one.text for one in (await ann.history())[::2] if one.cancelled] == ["b", "c"]


async def test_failed_replacement_leaves_the_turn(ann):
    await ann.send("a", turn_id="m1")
    with pytest.raises(ConnectionError):
        await ann.send("fail", replaces="m1")

    assert await remembered(ann) == "a"


async def test_only_the_last_turn_is_replaced_and_one_with_tools_only_by_force(ann):
    await ann.submit("a", turn_id="m1")
    await (await ann.submit("refund", turn_id="m2")).result()

    for take_turn in (ann.send, ann.submit):
        for turn_id, text in (("m1", "only the last"), ("unknown", "only the last"), ("m2", "force=True")):
            with pytest.raises(ReplaceRefusedError, match=text):
                await take_turn("b", replaces=turn_id)
    assert (await ann.send("b", replaces="m2", force=True)).text == "a"


@pytest.mark.parametrize("text", ["request", "ask"])
async def test_replacing_a_turn_voids_its_requests(ann, text):
    await ann.send("a")
    await ann.send(text, turn_id="m1")

    assert (await (await ann.submit("b", replaces="m1")).result()).text == "a"
    assert await ann.pending() == []


async def test_turn_is_replaced_together_with_its_answers(ann):
    await ann.send("a")
    [request] = (await ann.send("request", turn_id="m1")).requests
    await ann.send(answers={request.id: "yes"})

    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await ann.send("b", replaces="m1")
    assert (await ann.send("b", replaces="m1", force=True)).text == "a"


async def test_turn_that_has_failed_is_replaced_without_a_rollback(ann):
    await ann.send("a")
    for turn_id, text in (("m1", "think fail"), ("m2", "refund fail")):
        with pytest.raises(ConnectionError):
            await (await ann.submit(text, turn_id=turn_id, replaces="m1" if turn_id == "m2" else None)).result()

    with pytest.raises(ReplaceRefusedError, match="force=True"):
        await ann.send("b", replaces="m2")
    assert (await ann.send("b", replaces="m2", force=True)).text == "a"
    with pytest.raises(ReplaceRefusedError, match="only the last"):
        await ann.send("c", replaces="m1")


async def test_blocking_client_stops_and_replaces(ann, there):
    def converse():
        with BlockingClient(cluster=there.config.cluster, discovery="none", seeds=[endpoint_of(there)]) as client:
            chat = client.conversation("plain", "ann")
            chat.send("refund", turn_id="m1", context={"a": 1})
            chat.submit("request", turn_id="m2", replaces="m1", force=True, context={"a": 1}).result()
            is_stopped = chat.turn("m2").cancel(keep=True)
            chat.send("ask")
            return is_stopped, chat.dismiss(keep=True), chat.send("well?").text

    assert await asyncio.to_thread(converse) == (True, True, "request, ask")


# -- a retry after the conversation has moved on -----------------------------------------------------------------------


@pytest.mark.parametrize("action", ["retry", "resume"])
@pytest.mark.parametrize("between", [{}, {"replaces": "m1", "force": True}], ids=["message", "regenerate"])
async def test_failed_turn_does_not_repeat_its_tools_after_another_turn(ann, clerk, action, between):
    turn = await ann.submit("refund fail", turn_id="m1")
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await within((await ann.submit("b", **between)).result())

    assert await getattr(await turn.job(), action)()
    with pytest.raises(JobError, match="finished tools would run again" if between else "was kept"):
        await within(turn.result())
    assert await turn.cancel(keep=True)
    assert await remembered(ann) == ("b, refund fail, <refund>" if between else "refund fail, <refund>, b")
    assert clerk.calls == ["refund", "fail"]


async def test_failed_turn_without_finished_tools_is_retried_after_another_turn(ann, clerk):
    turn = await ann.submit("think fail")
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await within(ann.send("b"))

    assert await turn.retry()
    with pytest.raises(ConnectionError):
        await within(turn.result())
    assert clerk.calls == 2 * ["think", "fail"]
