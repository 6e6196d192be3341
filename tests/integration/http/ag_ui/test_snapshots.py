"""When a page gets a snapshot, and what that leaves of the page, through AG-UI's own client."""

import asyncio
import json
from functools import partial

import pytest

from tests.integration.conversations.plain import KeepingAdapter, PlainAgent
from tests.integration.http.ag_ui_clients import COPILOTKITS_VERSION, VERSION, ag_ui_client, cards, texts
from tests.integration.http.servers import all_events
from zmqagents.conversations import (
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
from zmqagents.http.ag_ui.runs import RunStarter
from zmqagents.http.ag_ui.stream import RunStream

pytestmark = pytest.mark.slow

MAX_BODY_BYTES = 128 << 10


async def respond(turn):
    """The message is a script and a size. All calls have the same ids."""
    script, _, size = turn.input.text.partition(" ")
    long = "x" * int(size or 0)
    if script == "chart":
        for part in (ToolCall("c0", "chart", {"points": long}), ToolCall("c1", "title")):
            await turn.emit(part)
        for part in (ToolResult("c1", "title", "Tea"), ToolResult("c0", "chart", long)):
            await turn.emit(part)
    elif script == "sign":
        await turn.emit(ToolCall("c0", "sign", {"text": long}))
        await ask("Sign?", kind="approval", tool="sign")
        await turn.emit(ToolResult("c0", "sign", "Signed"))
    elif script == "withdraw":
        await turn.emit(TextDelta("A draft"))
        await turn.emit(TextEdit(old="A draft"))
    elif script == "write":
        await turn.emit(TextEdit("Unstreamed", "desk"))
    return long if script == "say" else "Done"


@pytest.fixture
async def start(request, worker, serve):
    """Hosts an agent, and returns the HTTP client and a function that takes a run on an open page."""
    async with ag_ui_client(getattr(request, "param", VERSION)) as page:

        async def start(script=respond, **options):
            await host(worker, PlainAgent(script, "poet"), adapter=KeepingAdapter, **options)
            client = await serve(conversations=["poet"], max_body_bytes=MAX_BODY_BYTES)
            run = partial(page.ask, "run", url=f"{client.base_url}/ag-ui/poet", token="ann")
            await run(open="c")
            return client, run

        yield start


async def say(run, *scripts, first=0):
    """The report of each turn."""
    reports = [await run(add={"id": f"m{number}", "content": one}) for number, one in enumerate(scripts, first)]
    assert {one["outcome"] for one in reports} == {"success"}
    return reports


async def take_turn_elsewhere(client, **body):
    await client.put("/conversations/poet/c/turns/other", json=body)
    await all_events(client, "/conversations/poet/c/turns/other/events")


def snapshots(reports):
    return [one["snapshots"] for one in reports]


def chart(size):
    return "chart", json.dumps({"points": "x" * size}, separators=(",", ":")), "x" * size


@pytest.mark.parametrize("start", [VERSION, COPILOTKITS_VERSION], indirect=True)
async def test_page_that_has_the_thread_gets_no_snapshot_even_beyond_max_history(start):
    _, run = await start(max_history=3)
    reports = await say(run, "chart 5", "chart 5000", "write", "chart 5", "chart 5", "say 5")
    assert snapshots([*reports, await run()]) == [0] * 7
    assert (texts(reports[-1])[0], texts(reports[2])[-2:]) == ("chart 5", ["Unstreamed", "Done"])


async def test_snapshot_corrects_a_page_that_differs_but_shortens_and_drops_nothing(start):
    client, run = await start()
    reports = await say(run, "chart 9000", "chart 6000", "say 15000", "withdraw")
    assert (snapshots(reports), texts(reports[-1])[-2:]) == ([0, 0, 0, 1], ["withdraw", "Done"])
    assert cards(reports[-1])[::2] == [chart(9_000), chart(6_000)]
    await take_turn_elsewhere(client, text="say 3")
    caught_up = await run()
    assert (caught_up["messages"][:-2], texts(caught_up)[-1]) == (reports[-1]["messages"], "xxx")
    edited = [*caught_up["messages"][:-1], {**caught_up["messages"][-1], "content": "It is free."}]
    assert (await run(messages=edited))["messages"] == caught_up["messages"]


@pytest.mark.parametrize("earlier", [[], ["say 1", "say 2"]])
async def test_page_gets_the_turn_that_another_tab_has_submitted_just_before_its_own(start, monkeypatch, earlier):
    is_streaming = asyncio.Event()
    start_run, begin_turn = RunStarter.start, RunStream._begin_turn

    async def slow_for_the_other_tab(turn):
        if turn.input.text == "say 3":
            await is_streaming.wait()
        return await respond(turn)

    async def start_second(*arguments):  # the run has already looked for unfinished turns
        await client.put("/conversations/poet/c/turns/other", json={"text": "say 3"})
        return await start_run(*arguments)

    async def begin_and_release(*arguments):
        events = await begin_turn(*arguments)
        is_streaming.set()
        return events

    client, run = await start(slow_for_the_other_tab)
    for number, script in enumerate(earlier):
        await say(run, script, first=number)
    monkeypatch.setattr(RunStarter, "start", start_second)
    monkeypatch.setattr(RunStream, "_begin_turn", begin_and_release)
    [report] = await say(run, "say 4", first=2)
    assert texts(report)[2 * len(earlier) :] == ["say 3", "xxx", "say 4", "xxxx"]


async def test_full_page_loses_its_oldest_turns_in_one_snapshot_and_can_always_be_sent(start):
    _, run = await start()
    reports = await say(run, *["say 7000"] * 8)
    assert texts(await run(open="c")) == ["say 7000", "x" * 7_000] * 8
    reports += await say(run, *["say 7000"] * 8, first=8)
    assert snapshots(reports) == [0] * 9 + [1] + [0] * 5 + [1]
    assert texts(reports[9]) == texts(await run(open="c")) == ["say 7000", "x" * 7_000] * 4
    giant, after = await say(run, f"say {2 * MAX_BODY_BYTES}", "say 3", first=16)
    assert (texts(giant)[-1][-5:], texts(after)) == ("x ...", ["say 3", "xxx"])


async def test_full_page_loses_its_oldest_calls_and_only_a_huge_one_is_shortened(start):
    _, run = await start()
    reports = await say(run, *["chart 7000"] * 4, "chart 3500", "say 3")
    assert (snapshots(reports), texts(reports[-1]).count("chart 7000")) == ([0, 0, 0, 0, 1, 0], 4)
    assert [one for one in cards(reports[-1]) if one[0] == "chart"] == [chart(3_500)]
    [huge] = await say(run, "chart 70000", first=6)
    assert "abridged from 70,000" in cards(huge)[-2][1]


@pytest.mark.parametrize("start", [VERSION, COPILOTKITS_VERSION], indirect=True)
async def test_approval_keeps_its_long_argument_and_tells_when_it_expires(start):
    client, run = await start(answer_timeout_s=3_600)
    asked = await run(add={"id": "m1", "content": "sign 5000"})
    polled = await run(ignore=True)
    [interrupt], [request] = polled["interrupts"], (await client.get("/conversations/poet/c")).json()["requests"]
    assert (snapshots([asked, polled]), polled["messages"]) == ([0, 0], asked["messages"])
    assert interrupt["expiresAt"] == request["expires"]
    done = await run(resume=[{"interruptId": interrupt["id"], "status": "resolved", "payload": True}])
    assert cards(done) == [("sign", '{"text":"%s"}' % ("x" * 5_000), "Signed")]


async def test_page_that_has_missed_an_edit_of_long_arguments_does_not_keep_the_original(start):
    async def sign(turn):
        if turn.input.answers is None:
            await turn.emit(ToolCall("c0", "sign", {"text": "x" * 5_000}))
            return TurnResponse(requests=(InputRequest("c0", "approval", tool="sign"),))
        await turn.emit(ToolCall("c0", "sign", turn.input.decisions["c0"].arguments))
        await turn.emit(ToolResult("c0", "sign", "Signed"))
        return "Done"

    client, run = await start(sign)
    [interrupt] = (await run(add={"id": "m1", "content": "Sign"}))["interrupts"]
    await take_turn_elsewhere(client, answers={interrupt["id"]: {"approved": True, "arguments": {"text": "y" * 5_000}}})
    [(_, arguments, result)] = cards(await run(ignore=True))
    assert (arguments[:12], result) == ('{"text":"yyy', "Signed")


async def test_parallel_speakers_get_one_message_each(start):
    async def debate(turn):
        parts = [TextDelta("", "pro"), TextDelta("", "con"), ReasoningDelta("Hm", "con"), TextDelta("yes ", "pro")]
        parts += [TextDelta("no ", "con"), ToolCall("c", "time", source="host"), TextDelta("yes", "pro")]
        parts += [ToolResult("c", "time", "up", source="host"), TextDelta("no", "con")]
        for part in [*parts, TextDelta("", "pro"), TextDelta("Fine", "pro")]:
            await turn.emit(part)
        return "Fine"

    client, run = await start(debate, reasoning=True)
    [report] = await say(run, "Tea?")
    assert texts(report) == ["Tea?", "Hm", "yes yes", "no no", None, "up", "Fine"]
    body = {"threadId": "d", "runId": "r", "messages": report["messages"][:1]}
    events = [one.data for one in await all_events(client, "/ag-ui/poet", "POST", json=body)]
    assert [one["name"] for one in events if one["type"] == "TEXT_MESSAGE_START"] == ["pro", "con", "pro"]


async def test_malformed_messages_of_a_page_are_replaced(start):
    client, _ = await start()
    odd = [
        {"id": "a", "role": "assistant", "content": [1, {"text": 2}], "toolCalls": [None, {"id": [], "function": 1}]},
        {"id": "b", "role": "tool", "content": {}, "toolCallId": [], "toolCalls": "none"},
    ]
    body = {"threadId": "c", "runId": "r", "messages": [*odd, {"id": "m1", "role": "user", "content": "Hi"}]}
    events = [one.data for one in await all_events(client, "/ag-ui/poet", "POST", json=body)]
    assert (events[1]["messages"], events[-1]["type"]) == (body["messages"][2:], "RUN_FINISHED")
