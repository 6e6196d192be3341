"""The history in a conversation's state is bounded in bytes, and shares what it can with the agent's state."""

import base64
import random

import pytest
from autogen_core import AgentId

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import within
from zmqagents import JobConflictError
from zmqagents.conversations import (
    Conversation,
    File,
    ToolCall,
    ToolResult,
    TurnMessage,
    TurnResponse,
    TurnResult,
    host,
)
from zmqagents.runtime.serialization.state import encode_state

pytestmark = pytest.mark.integration

ANN = AgentId("plain", "ann")
LIMIT_BYTES = 1 << 20


class StateAdapter(PlainAdapter):
    """The agent is a plain function that returns the next state and the response."""

    async def run(self, turn):
        return TurnResult(*self.agent.respond(turn))


def noise(size_bytes, seed=0):
    return random.Random(seed).randbytes(size_bytes)


@pytest.fixture
def start(cluster, store):
    """Starts the only host, after closing the previous one, so that the conversation comes from the store."""
    hosts = []

    async def start_host(respond, *, max_message_bytes=16 << 20, **options):
        if hosts:
            await within(hosts.pop().close())
        hosts.append(await cluster.host(state=store, max_message_bytes=max_message_bytes))
        await host(hosts[0], PlainAgent(respond), adapter=StateAdapter, **options)
        return hosts[0], Conversation(hosts[0], "plain", "ann")

    return start_host


async def stored_bytes(runtime):
    return len(encode_state(await runtime.agent_save_state(ANN)))


@pytest.mark.parametrize(
    "stored_form",
    [
        bytes,
        lambda content: base64.urlsafe_b64encode(content).decode(),
        lambda content: f"data:image/jpeg;base64,{base64.b64encode(content).decode()}",
    ],
    ids=["bytes", "URL-safe Base64", "data URL"],
)
async def test_file_is_stored_once_whether_or_not_the_state_still_has_it(start, stored_form):
    def respond(turn):
        files = [] if turn.input.text == "forget" else turn.state or []
        return [*files, *({"file": stored_form(file.content)} for file in turn.input.files)], TurnResponse("Fine.")

    photo = File("image/jpeg", noise(300_000), name="cat.jpg")
    _, ann = await start(respond)
    await ann.send("Look", files=[photo], turn_id="m1")
    for text in ("Thanks", "forget", "Bye"):
        runtime, ann = await start(respond)
        await ann.send(text)
        assert (await ann.history())[0].files == (photo,)
        assert (await ann.send("Look", files=[photo], turn_id="m1")).text == "Fine."
        if text != "forget":  # which can still be replaced
            assert await stored_bytes(runtime) < 410_000


async def test_file_survives_a_migration_that_drops_it_from_the_state(start):
    def respond(turn):
        return [file.content for file in turn.input.files], TurnResponse()

    photo = File("image/jpeg", noise(3_000))
    await (await start(respond))[1].send(files=[photo])
    _, ann = await start(respond, version=2, migrate=lambda state, _: state.clear() or [])

    assert (await ann.history())[0].files == (photo,)


async def test_outputs_that_repeat_the_state_are_stored_once(start):
    def respond(turn):
        lines = [*(turn.state or [noise(50, seed).hex() for seed in range(1_000)]), turn.input.text]
        return lines, TurnResponse(output={"lines": lines})

    _, ann = await start(respond)
    outputs = [(await ann.send(str(number), turn_id=str(number))).output for number in range(10)]
    runtime, ann = await start(respond)

    assert [entry.data for entry in (await ann.history())[1::2]] == outputs
    assert (await ann.send("3", turn_id="3")).output == outputs[3]
    assert await stored_bytes(runtime) < 220_000  # the state, and the latest output


async def test_bound_moves_the_oldest_large_contents_out_of_the_state(start):
    runs = []

    def respond(turn):
        runs.append(turn.input.text)
        return None, TurnResponse("Fine.", output=noise(25_000, len(runs)).hex())

    def message(number):
        return {"text": str(number), "files": [File("image/png", noise(30_000, number))], "turn_id": str(number)}

    runtime, ann = await start(respond, max_message_bytes=LIMIT_BYTES)
    for number in range(15):
        await ann.send(**message(number))
    history = await ann.history()

    assert await stored_bytes(runtime) < LIMIT_BYTES // 4
    assert [entry.text for entry in history[::2]] == runs
    assert [list(entry.files) for entry in history[::2]] == [message(number)["files"] for number in range(15)]
    assert not any(entry.truncated for entry in history)
    assert await ann.send(**message(0)) == TurnResponse("Fine.", output=noise(25_000, 1).hex())
    with pytest.raises(JobConflictError):
        await ann.submit(**message(0) | {"files": message(1)["files"]})
    assert len(runs) == 15


async def test_adapter_that_emits_nothing_has_its_text_as_the_only_message(start):
    _, ann = await start(lambda _: (None, TurnResponse("Fine.")))
    await ann.send("Hello")
    assert [entry.messages for entry in await ann.history()] == [(), (TurnMessage("text", "Fine."),)]


async def copy_pages(turn):
    for number, size in enumerate(turn.input.data):
        await turn.emit(ToolCall(str(number), "copy", {"page": number, "text": "x" * size}))
        await turn.emit(ToolResult(str(number), "copy", "x" * size))
    return "Copied."


async def test_long_arguments_and_results_are_abridged_and_marked(hosted):
    ann = await hosted(copy_pages)
    await ann.send(data=[4_000, 50_000])
    short, long, _ = (await ann.history())[1].messages

    assert (short.abridged, short.result) == (False, "x" * 4_000)
    assert (long.abridged, long.result) == (True, f"{short.result}… [abridged from 50,000 characters]")
    assert long.arguments == {"page": 1, "text": long.result}


async def test_bound_moves_large_calls_out_of_the_state(cluster, store):
    runtime = await cluster.host(state=store, max_message_bytes=LIMIT_BYTES)
    await host(runtime, PlainAgent(copy_pages), adapter=PlainAdapter)
    ann = Conversation(runtime, "plain", "ann")
    for _ in range(5):
        await ann.send(data=[4_000] * 10)
    history = await ann.history()

    assert await stored_bytes(runtime) < LIMIT_BYTES // 4
    assert history[1].messages == history[-1].messages


async def test_history_never_fails_a_turn_whose_own_state_fits(start):
    def respond(turn):
        return noise(LIMIT_BYTES // 2 - 5_000, len(turn.input.text)).hex(), TurnResponse(turn.input.text)

    _, ann = await start(respond, max_message_bytes=LIMIT_BYTES)
    for length in (100_000, 100_001, 1):
        assert len((await ann.send("x" * length, turn_id=str(length))).text) == length
    _, ann = await start(respond, max_message_bytes=LIMIT_BYTES)

    assert [len(entry.text) for entry in (await ann.history())[::2]] == [100_000, 100_001, 1]


async def test_history_of_0_3_0_loses_nothing_to_the_bound(start):
    turns = [
        {
            "id": str(number),
            "finished": "2026-01-01T00:00:00.000+00:00",
            "input": {"text": "x" * 99_000},
            "response": {},
        }
        for number in range(6)
    ]
    runtime, ann = await start(lambda _: (None, TurnResponse()), max_message_bytes=LIMIT_BYTES)
    await runtime.agent_load_state(ANN, {"agent": None, "conversation": {"revision": 6, "latest_turns": turns}})
    await ann.send("Hello")

    assert [len(entry.text) for entry in (await ann.history())[::2]] == [99_000] * 6 + [5]


async def paged(chat, last, before):
    return [entry.turn_id for entry in await chat.history(last, before=before) if entry.role == "user"]


async def test_history_is_read_in_pages_before_a_turn(hosted):
    chat = await hosted(max_history=10)
    for turn_id in "0abcdefghij":  # the first is still stored, but beyond max_history
        await chat.send("Hi", turn_id=turn_id)
    assert await paged(chat, 2, "e") == ["c", "d"]
    assert await paged(chat, 5, "c") == await paged(chat, None, "c") == ["a", "b"]
    assert await paged(chat, 5, "a") == await paged(chat, 0, "e") == []
    with pytest.raises(ValueError, match="before='z': the history has no such turn"):
        await chat.history(1, before="z")
