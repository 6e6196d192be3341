"""The history has each message of a turn once, in every framework. conformance/ has the kills."""

import pytest

from tests.integration.conversations import shops
from tests.integration.conversations.conformance import script
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.histories import chat_with, outlines
from tests.integration.conversations.shops import as_call, as_job
from tests.integration.state.dumps import dump
from tests.support.clusters import within
from zmqagents import Retry
from zmqagents.conversations import ReasoningDelta, TextDelta, ToolCall, ask

pytestmark = [pytest.mark.integration, pytest.mark.slow]

A, B = ([call("work", key=key, after="")] for key in "ab")
REFUND = [call("refund", order=7)]
FIRST_ROUND = ["(Hmm 0)", "Round 0.", "work: <a>"]
WHOLE_TURN = [*FIRST_ROUND, "(Hmm 1)", "Heard one <a>"]
ASKING = [*FIRST_ROUND, "(Hmm 1)", "Round 1."]
ANSWERING = ["refund: <refunded 7>", "(Hmm 2)", "Round 2.", "work: <b>", "(Hmm 3)", "Heard one <a> <b> <refunded 7>"]


async def refund(order: int) -> str:
    """Asks for an approval."""
    await Log().wait_for("shown")  # a team relays its events with a delay
    return await script.refund(order) if await ask("Refund?", kind="approval") else "denied"


def asking(build):
    return pytest.param(lambda: build([script.work, refund]), id=build.__name__)


def with_own_approvals(name):
    return pytest.param(lambda: shops.scripted(name).plain(), id=f"native-{name}")


KEEPING = [asking(shops.pydantic_ai), asking(shops.langgraph)]
AGENTS = [*KEEPING, *map(asking, [shops.agentchat, shops.agentchat_team, shops.agent_framework, shops.workflow])]
NATIVE = list(map(with_own_approvals, ["pydantic_ai", "langgraph", "agent_framework"]))
each_agent = pytest.mark.parametrize("agent", AGENTS)
each_approval = pytest.mark.parametrize("agent", [*AGENTS, *NATIVE])
each_keeping_agent = pytest.mark.parametrize("agent", KEEPING)
each_keeping_approval = pytest.mark.parametrize("agent", [*KEEPING, *NATIVE[:2]])


@pytest.fixture(autouse=True)
def log(tmp_path, monkeypatch):
    monkeypatch.setenv("LANGSMITH_TRACING_V2", "false")
    monkeypatch.setattr(Log, "folder", tmp_path)
    return Log(tmp_path / "ann")


@pytest.fixture
async def chat(there, agent):
    return await chat_with(there, agent, reasoning=True)


async def fails(taking_turn):
    with pytest.raises(Exception, match="the model is down"):
        await within(taking_turn)


async def approval(chat, **options):
    async for part in chat.stream(plan("one", A, REFUND, B, talks=True, **options)):
        if isinstance(part, ToolCall) and part.name == "refund":
            Log(Log.folder / chat.id).add("shown")
    [request] = part.requests
    return {request.id: True}


async def exchange(chat):
    """The outlines, without the waiting call, which LangChain's own approval doesn't start."""
    first, *rest = await outlines(chat)
    assert first.count("refund?") <= 1
    return [[one for one in first if one != "refund?"], *rest]


@each_agent
@pytest.mark.parametrize("stream", [True, False])
async def test_messages_are_the_same_however_the_turn_is_taken(there, agent, stream):
    chat = await chat_with(there, agent, reasoning=True, stream=stream)
    for take_turn in (type(chat).send, as_call, as_job):
        await within(take_turn(chat, plan("one", A, talks=True)))
        assert await outlines(chat) == [WHOLE_TURN]
        await chat.delete()


@each_agent
async def test_reasoning_streams_apart_from_the_text(chat):
    parts = [part async for part in chat.stream(plan("one", A, talks=True))]
    assert "".join(one.text for one in parts if isinstance(one, ReasoningDelta)) == "Hmm 0Hmm 1"
    assert "".join(one.text for one in parts if isinstance(one, TextDelta)) == "Round 0.Heard one <a>"


@each_agent
async def test_reasoning_is_neither_a_part_nor_a_message_by_default(there, agent):
    chat = await chat_with(there, agent)
    assert not [one async for one in chat.stream(plan("one", A, talks=True)) if isinstance(one, ReasoningDelta)]
    assert await outlines(chat) == [["Round 0.", "work: <a>", "Heard one <a>"]]


@each_agent
async def test_retry_has_the_messages_of_an_undisturbed_turn(chat, log):
    turn = await chat.submit(plan("one", A, talks=True, fail=True), retry=Retry(attempts=1))
    await fails(turn.result())
    log.add("repaired")
    await turn.retry()
    await within(turn.result())
    assert await outlines(chat) == [WHOLE_TURN]


@each_approval
@pytest.mark.parametrize("stream", [True, False])
async def test_approval_divides_the_messages_between_two_turns(there, agent, stream):
    chat = await chat_with(there, agent, reasoning=True, stream=stream)
    await as_job(chat, answers=await approval(chat))
    assert await exchange(chat) == [ASKING, ANSWERING]


@each_approval
@pytest.mark.parametrize("first", [as_call, as_job])
@pytest.mark.parametrize("second", [as_call, as_job])
async def test_answer_has_the_messages_of_the_failed_answer_that_it_continues(chat, log, first, second):
    answers = await approval(chat, fail=True)
    await fails(first(chat, answers=answers))
    log.add("repaired")
    await within(second(chat, answers=answers))
    assert await exchange(chat) == [ASKING, ANSWERING]


@each_keeping_agent
async def test_stopped_turn_keeps_what_its_user_has_seen(chat):
    turn = await chat.submit(plan("one", A, talks=True, hold=1))
    async for part in turn.parts():
        if part.message == TextDelta("Heard "):
            break
    await within(turn.cancel(keep=True))
    await chat.send(plan("two"))
    assert (await outlines(chat))[0] == [*FIRST_ROUND, "(Hmm 1)", "Heard "]


@each_keeping_agent
async def test_turn_that_is_stopped_before_its_retry_keeps_its_finished_calls(chat):
    turn = await chat.submit(plan("one", A, talks=True, fail=True), retry=Retry(backoff_s=3_600))
    await within(anext(turn.parts(after=1 << 60, with_status=True)))
    await within(turn.cancel(keep=True))
    await chat.send(plan("two"))
    assert (await outlines(chat))[0] == FIRST_ROUND


@each_keeping_approval
async def test_dismissal_keeps_the_messages_of_the_waiting_turn(chat):
    await approval(chat)
    assert await chat.dismiss(keep=True)
    assert await exchange(chat) == [ASKING]


@each_keeping_approval
@pytest.mark.parametrize("take_turn", [as_call, as_job])
async def test_dismissal_keeps_the_finished_calls_of_a_failed_answer(chat, take_turn):
    await fails(take_turn(chat, answers=await approval(chat, fail=True)))
    assert await chat.dismiss(keep=True)
    assert [one for turn in await exchange(chat) for one in turn] == [*ASKING, *ANSWERING[:-2]]


@each_agent
async def test_replacement_has_none_of_the_messages_of_the_replaced_turn(chat):
    await chat.send(plan("zero", B, talks=True), turn_id="first")
    await chat.send(plan("one", A, talks=True), replaces="first", force=True)
    assert (await chat.history())[1].cancelled
    assert (await outlines(chat))[1:] == [WHOLE_TURN]


@pytest.mark.parametrize("agent", AGENTS[:-1])  # a workflow's turns grow regardless of their messages
async def test_late_turn_adds_as_many_bytes_to_the_store_as_an_early_one(chat, store):
    sizes = []
    for _ in range(6):
        await as_job(chat, plan("", [call("work", key="a" * 2_000, after="")], talks=True))
        sizes.append(sum(len(row) for _, row in dump(store)))
    assert sizes[-1] - sizes[-2] == pytest.approx(sizes[2] - sizes[1], abs=2_000)
