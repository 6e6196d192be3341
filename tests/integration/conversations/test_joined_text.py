"""A step stores the text of a turn joined. What does a reader get when that step is replayed?"""

import asyncio

import pytest
from autogen_core import AgentId

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.state.dumps import dump
from tests.support.clusters import within
from zmqagents import Retry, send_part
from zmqagents.conversations import Conversation, CustomEvent, TextDelta, ToolResult, host
from zmqagents.conversations.messages import ConversationPart

pytestmark = pytest.mark.integration

RETRY = Retry(backoff_s=0.01)


def failing_once_after(send):
    """``send`` takes the turn, and runs as a step."""
    attempts = []

    async def respond(turn):
        await turn.step("model", lambda: send(turn))
        attempts.append(turn)
        if len(attempts) == 1:
            raise ConnectionError
        return "done"

    return respond


def emitting(*parts):
    async def send(turn):
        for part in parts:
            await turn.emit(TextDelta(part) if isinstance(part, str) else part)
            await asyncio.sleep(0)

    return send


async def last_attempt_of(job):
    await within(job.result())
    return [part.message async for part in job.parts()]


@pytest.fixture
def replayed(hosted):
    """The parts of the replay; a text as its source and its characters."""

    async def run(send):
        turn = await (await hosted(failing_once_after(send))).submit("go", retry=RETRY)
        return [(one.source, one.text) if isinstance(one, TextDelta) else one for one in await last_attempt_of(turn)]

    return run


async def test_step_stores_the_same_bytes_with_ten_times_the_tokens(hosted, store):
    async def respond(turn):
        size = int(turn.input.text)
        return await turn.step("model", lambda: emitting(*["x" * size] * (10_000 // size))(turn)) or ""

    chat, totals = await hosted(respond), []
    for size in ("100", "100", "010"):
        await (await chat.submit(size)).result()
        totals.append(sum(len(row) for _, row in dump(store)))
    assert totals[2] - totals[1] == pytest.approx(totals[1] - totals[0], abs=1_500)


async def test_text_is_not_joined_across_another_part_or_another_speaker(replayed):
    send = emitting("a", "b", CustomEvent(1), CustomEvent(1), "c", TextDelta("d", "bob"), TextDelta("e", "bob"), "f")
    assert await replayed(send) == [("", "ab"), CustomEvent(1), CustomEvent(1), ("", "c"), ("bob", "de"), ("", "f")]


async def test_parts_that_a_tool_sends_itself_are_never_joined(replayed):
    async def send(turn):
        await turn.emit(TextDelta("a"))
        for part in ("b", "c", *[ConversationPart.of(TextDelta("d"))] * 2):
            await send_part(part)
        await turn.emit(TextDelta("e"))

    assert await replayed(send) == [("", text) for text in "abcdde"]


async def test_texts_of_concurrent_inner_steps_are_each_joined(replayed):
    async def send(turn):
        await asyncio.gather(*(turn.step(text, lambda text=text: emitting(*text)(turn)) for text in ("abc", "xyz")))

    assert await replayed(send) == [("", "abc"), ("#2", "xyz")]


async def test_text_does_not_overtake_that_of_an_inner_step(replayed):
    async def send(turn):
        await emitting(*"ab")(turn)
        await turn.step("inner", lambda: emitting(TextDelta("x", "bob"))(turn))
        await emitting(*"cd")(turn)

    assert await replayed(send) == [("", "ab"), ("bob", "x"), ("", "cd")]


async def test_halves_of_a_surrogate_pair_are_replayed_apart(replayed):
    assert await replayed(emitting("a", "\ud83d", "\ude00", "é")) == [("", "a"), ("", "\ud83d"), ("", "\ude00é")]


async def test_text_of_a_failed_tool_is_still_noted_for_masking(hosted):
    send = emitting(ToolResult("1", "pay", "no route to db-7", is_error=True), "a", "no route to db-7", "b")
    turn = await (await hosted(failing_once_after(send))).submit("go", retry=RETRY)
    _, *texts = await last_attempt_of(await turn.job())
    assert [part.tool_errors for part in texts] == [None, ["no route to db-7"], None]


async def test_turn_that_was_submitted_as_a_string_replays_one_string(hosted, here):
    await hosted(failing_once_after(emitting(*"abc")))
    assert await last_attempt_of(await here.submit("go", AgentId("plain", "ann"), retry=RETRY)) == ["abc"]


async def test_text_beyond_the_limit_of_a_part_is_replayed_whole(cluster, store):
    runtime = await cluster.host(state=store, max_message_bytes=64 << 10)
    tokens = ["\x01" * 100] * 200
    await host(runtime, PlainAgent(failing_once_after(emitting(*tokens))), adapter=PlainAdapter)
    parts = await last_attempt_of(await Conversation(runtime, "plain", "ann").submit("go", retry=RETRY))
    assert len(parts) < 10
    assert "".join(part.text for part in parts) == "".join(tokens)


async def test_reader_that_resumes_within_a_text_is_told_to_start_over(hosted):
    has_read = asyncio.Event()

    async def send(turn):
        await emitting(*"abc")(turn)
        await has_read.wait()

    turn = await (await hosted(failing_once_after(send))).submit("go", retry=RETRY)
    parts = turn.parts()
    first = await within(anext(parts))
    await parts.aclose()
    has_read.set()
    await within(turn.result())
    resumed = [(part.message, part.restarted, part.missed) async for part in turn.parts(after=first.number)]
    assert (first.message, resumed) == (TextDelta("a"), [(TextDelta("abc"), True, 0)])
