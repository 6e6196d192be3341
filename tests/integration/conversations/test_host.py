"""What the host does for every framework, shown with the smallest one."""

import asyncio
from dataclasses import dataclass

import pytest
from autogen_core import AgentId

from tests.integration.conversations.plain import Connection, PlainAdapter, PlainAgent, echo
from tests.support.clusters import endpoint_of, within
from zmqagents import BlockingClient, ConfigError, JobCancelledError, JobConflictError, JobFailedError, Retry
from zmqagents.conversations import (
    Conversation,
    File,
    InputRequest,
    InputRequiredError,
    InvalidAnswerError,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnInput,
    TurnResponse,
    ask,
    host,
)
from zmqagents.runtime.inspection.inspector import await_stack

pytestmark = pytest.mark.integration


async def approving(turn):
    if turn.input.answers is not None:
        return f"got {dict(turn.input.answers)}"
    if turn.input.text != "refund":
        return await echo(turn)
    return TurnResponse("May I?", requests=(InputRequest("call-1", "approval", tool="refund", arguments={"order": 7}),))


async def test_conversations_remember_their_own_turns(hosted, here):
    ann = await hosted()
    await ann.send("a")
    await Conversation(here, "plain", "bob").send("x")
    turn = await ann.submit("b", turn_id="m2")

    assert [part.message async for part in turn.parts()] == [TextDelta("a"), TextDelta("b")]
    assert (await turn.result()).text == "a b"
    assert await here.send_message("c", AgentId("plain", "ann")) == "a b c"
    history = await ann.history(last=2)
    assert [(entry.role, entry.text) for entry in history] == [
        ("user", "b"),
        ("assistant", "a b"),
        ("user", "c"),
        ("assistant", "a b c"),
    ]
    assert history[0].turn_id == "m2"


async def test_files_data_and_parts_arrive_as_json(hosted):
    @dataclass
    class Verdict:
        data: object

    async def respond(turn):
        await turn.emit(ToolCall("1", "look", {"at": (1, 2)}))
        await turn.emit(ToolResult("1", "look", Verdict(0)))
        return TurnResponse(output=Verdict(turn.input.data), files=turn.input.files)

    ann, files = await hosted(respond), (File("image/png", b"\xff\0", name="a.png"), File("text/html", url="urn:x"))

    assert [part async for part in ann.stream(files=files, data={"n": 0})] == [
        ToolCall("1", "look", {"at": [1, 2]}),
        ToolResult("1", "look", {"data": 0}),
        TurnResponse(output={"data": {"n": 0}}, files=files),
    ]
    assert [(entry.files, entry.data) for entry in await ann.history()] == [
        (files, {"n": 0}),
        (files, {"data": {"n": 0}}),
    ]


async def test_turn_runs_once_per_id(hosted):
    ann = await hosted()
    responses = [await ann.send("a", turn_id="m1"), await (await ann.submit("a", turn_id="m1")).result()]

    assert [response.text for response in responses] == ["a", "a"]
    for take_turn in (ann.send, ann.submit):
        with pytest.raises(JobConflictError):
            await take_turn("other", turn_id="m1")


async def test_failed_and_cancelled_turns_leave_no_trace(hosted):
    started = asyncio.Event()

    async def respond(turn):
        if turn.input.text == "hang":
            started.set()
            await asyncio.Event().wait()
        return await echo(turn) if turn.input.text != "fail" else 1 / 0

    ann = await hosted(respond)
    await ann.send("a")
    with pytest.raises(ZeroDivisionError):
        await ann.send("fail")
    turn = await ann.submit("hang")
    await within(started.wait())

    assert len(await ann.history()) == 2  # it doesn't wait for the running turn
    assert await turn.cancel()
    with pytest.raises(JobCancelledError):
        await turn.result()
    assert (await ann.send("b")).text == "a b"


async def test_error_while_cancelling_does_not_replace_the_turns_own(hosted):
    called = []

    async def respond(turn):
        for callback in (lambda: 1 / 0, lambda: called.append("next")):
            turn.token.add_callback(callback)
        raise ConnectionError

    with pytest.raises(ConnectionError):
        await (await hosted(respond)).send("a")
    assert called == ["next"]


async def test_stack_of_a_hung_turn_ends_in_the_applications_code(hosted, there):
    started = asyncio.Event()

    async def hang(turn):
        started.set()
        await asyncio.Event().wait()

    await hosted(hang)
    before = asyncio.all_tasks()
    turn = asyncio.create_task(Conversation(there, "plain", "ann").send("a"))
    await within(started.wait())
    stacks = [await_stack(task) for task in asyncio.all_tasks() - before - {turn}]
    turn.cancel()

    assert (
        sum(stack[-1].function.endswith("hang") for stack in stacks if stack) == 2
    )  # the turn's task, and the handler's


async def test_open_request_takes_only_its_answer(hosted):
    ann = await hosted(approving)
    [request] = (await ann.send("refund")).requests

    assert await ann.pending() == [InputRequest(request.id, "approval", tool="refund", arguments={"order": 7})]
    for take_turn in (ann.send, ann.submit):
        with pytest.raises(InputRequiredError):
            await take_turn("hello?")
    for wrong in ({}, {"call-1": True}, {request.id: "yes"}):
        with pytest.raises(InvalidAnswerError):
            await ann.answer(wrong)
    for _ in range(2):
        turn = await ann.answer({request.id: False}, turn_id="m2")
        assert (await turn.result()).text == "got {'call-1': False}"
    assert await ann.pending() == []


async def test_stale_answer_is_refused_when_the_framework_reuses_an_id(hosted):
    ann = await hosted(approving)
    [first] = (await ann.send("refund")).requests
    await ann.send(answers={first.id: True})
    await ann.send("refund")

    with pytest.raises(InvalidAnswerError):
        await ann.send(answers={first.id: True})


async def test_cancelling_a_waiting_turn_rolls_it_back(hosted):
    ann = await hosted(approving)
    earlier, turn = await ann.submit("a"), await ann.submit("refund")
    await turn.result()

    assert [await earlier.cancel(), await turn.cancel(), await ann.dismiss()] == [False, True, False]
    assert (await ann.send("b")).text == "a b"
    assert [entry.cancelled for entry in await ann.history()] == [False, False, True, True, False, False]


async def test_ask_pauses_the_turn_and_finished_steps_are_not_repeated(hosted):
    calls = []

    async def call(name, question=None):
        answer = await ask(question) if question else await asyncio.sleep(0.1, name)
        calls.append(name)
        return answer

    async def respond(turn):
        await turn.emit(TextDelta("once"))
        plan = await turn.step("model", lambda: call("plan"))
        tools = [("slow", None), ("pay", "How much?"), ("ship", "Where?")]
        results = await asyncio.gather(*(turn.step(one[0], lambda one=one: call(*one)) for one in tools))
        return repr([turn.input.text, plan, *results, await ask("Sure?", kind="approval")])

    ann = await hosted(respond)
    amount, place = (await (await ann.submit("go")).result()).requests
    [response] = [part async for part in ann.stream(answers={amount.id: 5, place.id: "Oslo"})]
    response = await ann.send(answers={response.requests[0].id: True})

    assert (amount.text, place.text) == ("How much?", "Where?")
    assert response.text == "['go', 'plan', 'slow', 5, 'Oslo', True]"
    assert calls == ["plan", "slow", "pay", "ship"]


async def test_approval_does_not_cover_a_request_that_has_changed(hosted):
    amounts = [10, 5_000, 5_000]

    async def respond(turn):
        return str(await ask("Refund?", kind="approval", arguments=amounts.pop(0)))

    ann = await hosted(respond)
    [first] = (await ann.send("go")).requests
    [second] = (await ann.send(answers={first.id: True})).requests

    assert second.arguments == 5_000
    assert (await ann.send(answers={second.id: False})).text == "False"


@pytest.mark.parametrize("is_native", [True, False], ids=["the framework's request", "ask"])
async def test_answering_again_after_a_failure_has_the_same_idempotency_key(hosted, is_native):
    keys = []

    async def respond(turn):
        if not is_native:
            await ask("May I?")
        elif turn.input.answers is None:
            return await approving(turn)
        keys.append(turn.identity.idempotency_key)
        return str(1 / (len(keys) - 1))

    ann = await hosted(respond)
    [request] = (await ann.send("refund")).requests
    with pytest.raises(ZeroDivisionError):
        await ann.send(answers={request.id: True})
    await ann.send(answers={request.id: True})
    [request] = (await ann.send("refund")).requests
    await ann.send(answers={request.id: True})

    assert keys[0] == keys[1] != keys[2]


async def test_retry_replays_finished_steps_with_their_parts(hosted):
    calls = []

    async def model(turn, name):
        calls.append((name, turn.identity.idempotency_key))
        await turn.emit(TextDelta(name))
        return 1 / (len(calls) - 2)

    async def respond(turn):
        return repr([await turn.step("model\n" * 99, lambda name=name: model(turn, name)) for name in "ab"])

    turn = await (await hosted(respond)).submit("go", retry=Retry(backoff_s=0.01))

    assert (await turn.result()).text == "[-1.0, 1.0]"
    assert calls == [(name, calls[0][1]) for name in "abb"]
    assert [part.message.text async for part in turn.parts()] == ["a", "b"]


async def test_only_the_step_with_an_unstorable_result_is_repeated_and_only_for_an_operator(hosted):
    calls = []

    async def call(result):
        calls.append(type(result))
        return result

    async def respond(turn):
        for result in (1, asyncio.Lock(), "2"):
            await turn.step("tool", lambda result=result: call(result))
        return str(1 / (len(calls) - 3))

    turn = await (await hosted(respond)).submit("go", retry=Retry(backoff_s=0.01))
    with pytest.raises(JobFailedError, match="the finished tool #2 runs again: its result can't be stored"):
        await turn.result()
    assert calls == [int, asyncio.Lock, str]

    await turn.resume(changed="run")
    await turn.result()
    assert calls == [int, asyncio.Lock, str, asyncio.Lock]


async def test_later_turns_wait_for_one_that_is_retried(hosted):
    failures = [ConnectionError()]

    async def respond(turn):
        if failures:
            raise failures.pop()
        return await echo(turn)

    ann = await hosted(respond)
    await ann.submit("a", turn_id="a", retry=Retry(backoff_s=0.5))
    turns = [await ann.submit(text, turn_id=text) for text in "bc"]

    assert await (await ann.active_turn()).input() == TurnInput("a")
    assert (await within(ann.send("d"))).text == "a b c d"
    assert [(await turn.result()).text for turn in turns] == ["a b", "a b c"]
    assert [turn.id async for turn in ann.turns(state="succeeded")] == ["c", "b", "a"]
    assert await ann.active_turn() is None


async def test_cancelling_a_retried_turn_lets_the_next_one_run(hosted):
    async def respond(turn):
        return await echo(turn) if turn.input.text != "fail" else 1 / 0

    ann = await hosted(respond)
    first, second = await ann.submit("fail", retry=Retry(backoff_s=3_600)), await ann.submit("b")
    assert (await within(anext(second.parts(with_status=True)))).state == "queued"
    await first.cancel()

    assert (await within(second.result())).text == "b"


async def test_migrate_gets_the_agents_state_also_for_a_rollback(hosted, cluster, there, store):
    ann = await hosted(approving)
    await ann.send("a")
    await ann.send("refund")
    await within(there.close())
    options = {"version": 2, "migrate": lambda state, version: [f"{word}{version}" for word in state]}
    await host(await cluster.host(state=store), PlainAgent(), adapter=PlainAdapter, **options)

    assert await ann.dismiss()
    assert (await ann.send("b")).text == "a1 b"


async def test_host_closes_what_the_factory_created_but_nothing_shared(hosted):
    shared, own = Connection(), []

    def factory():
        own.append(Connection())
        return PlainAgent(connections=(shared, own[-1]))

    ann = await hosted(agent=factory)
    await ann.send("a")
    await ann.delete()

    await within(own[0].closed.wait())
    assert not shared.closed.is_set()
    assert await ann.history() == []


async def test_history_is_bounded(hosted):
    ann = await hosted(max_history=2)
    for text in "abc":
        await ann.send(text)

    assert [entry.text for entry in await ann.history()] == ["b", "a b", "c", "a b c"]


async def test_blocking_client_has_conversations(hosted, there):
    await hosted(approving)

    def converse():
        with BlockingClient(cluster=there.config.cluster, discovery="none", seeds=[endpoint_of(there)]) as client:
            ann = client.conversation("plain", "ann")
            parts = [part.message for part in ann.submit("a", turn_id="m1").parts()]
            [request] = ann.send("refund").requests
            return parts, ann.turn("m1").result().text, ann.answer({request.id: True}).result().text, len(ann.history())

    assert await asyncio.to_thread(converse) == ([TextDelta("a")], "a", "got {'call-1': True}", 6)


@pytest.mark.parametrize(
    ("agent", "options", "error", "text"),
    [
        (7, {}, TypeError, "for others, pass adapter="),
        (lambda: 7, {"adapter": PlainAdapter}, TypeError, "an agent for PlainAdapter"),
        (PlainAgent(name=""), {"adapter": PlainAdapter}, ValueError, "needs a name"),
        (PlainAgent(), {"adapter": PlainAdapter, "max_history": 0}, ConfigError, "max_history"),
    ],
)
async def test_host_refuses_bad_arguments(cluster, agent, options, error, text):
    with pytest.raises(error, match=text):
        await host(cluster.make(), agent, **options)


@pytest.mark.parametrize(
    "arguments", [{}, {"text": 7}, {"files": ["a.png"]}, {"data": object()}, {"text": "a", "answers": {"1": True}}]
)
async def test_bad_input_is_refused_by_the_caller(cluster, arguments):
    with pytest.raises((TypeError, ValueError)):
        await Conversation(cluster.make(), "plain", "ann").send(**arguments)
