"""What is particular to Pydantic AI. conversations/ has what all frameworks share."""

import asyncio
import json
import runpy
from dataclasses import dataclass, field
from functools import partial

import httpx
import pytest
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRetry,
    PromptedOutput,
    RunContext,
    Tool,
    ToolOutput,
    ToolReturn,
)
from pydantic_ai.capabilities import HandleDeferredToolCalls, Hooks, ProcessEventStream, ProcessHistory
from pydantic_ai.exceptions import ModelAPIError, SkipModelRequest, ToolFailed, UnexpectedModelBehavior
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel as AutomaticModel
from pydantic_ai.usage import RequestUsage

from tests.integration.conversations.histories import outlines
from tests.support.clusters import eventually, within
from zmqagents import Retry, step, wait_for_signal
from zmqagents.conversations import Conversation, File, TextDelta, ToolResult, Usage, host
from zmqagents.http import create_app
from zmqagents.pydantic_ai import PydanticAIAdapter, compat
from zmqagents.pydantic_ai.records import dump_message

pytestmark = pytest.mark.integration

PNG = b"\x89PNG\xff"


class Order(BaseModel):
    number: int


@pytest.fixture
def hosted(here, there):
    async def hosted(agent, **options):
        await host(there, agent, name="agent", **options)
        await here.wait_for_agents("agent")
        return Conversation(here, "agent", "ann")

    return hosted


def scripted(*responses):
    """A model that can't stream, and the requests that it gets. It raises the exceptions among its responses."""
    requests = []

    async def respond(messages, info):
        requests.append(list(messages))
        response = responses[len(requests) - 1]
        if isinstance(response, Exception):
            raise response
        parts = (
            response if isinstance(response, list) else [TextPart(response) if isinstance(response, str) else response]
        )
        return ModelResponse(parts, usage=RequestUsage(input_tokens=10, output_tokens=1))

    return FunctionModel(respond), requests


async def in_state(turn, state):
    while (await turn.status()).state != state:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def retried(chat):
    turn = await chat.submit("Hello", retry=Retry(attempts=1))
    with pytest.raises(ConnectionError):
        await within(turn.result())
    await turn.retry()
    return await within(turn.result())


async def test_model_that_cannot_stream_sends_its_text_as_one_part(hosted):
    chat = await hosted(Agent(FallbackModel(scripted("Hello there")[0])))
    part, response = [part async for part in chat.stream("Hi")]
    assert (part, response.text) == (TextDelta("Hello there"), "Hello there")


def total(number: int) -> str:
    return f"Total: {number}"


def validated(model):
    agent = Agent(model)
    agent.output_validator(lambda text: total(len(text)))
    return agent


def from_cache(ctx, request_context):
    raise SkipModelRequest(ModelResponse([TextPart("Total: 7")]))


TOTAL = ToolCallPart("final_result", {"number": 7})


@pytest.mark.parametrize(
    ("build", "reply", "streamed"),
    [
        (partial(Agent, output_type=total), TOTAL, "Total: 7"),
        (partial(Agent, output_type=total), [TextPart("Adding. "), TOTAL], "Adding. Total: 7"),
        (partial(Agent, output_type=total), [TextPart("Total: 7"), TOTAL], "Total: 7"),
        (
            partial(Agent, output_type=ToolOutput(str)),
            ToolCallPart("final_result", {"response": "Total: 7"}),
            "Total: 7",
        ),
        (partial(Agent, output_type=PromptedOutput(total)), '{"number": 7}', "Total: 7"),
        (partial(Agent, capabilities=[Hooks(before_model_request=from_cache)]), "", "Total: 7"),
        (validated, "1 2 3 4", "Total: 7"),
        (
            partial(Agent, output_type=Order, capabilities=[Hooks(after_run=lambda ctx, result: result)]),
            [TextPart("Total: 7"), TOTAL],
            "Total: 7",
        ),
    ],
)
async def test_reader_gets_an_answer_once_whoever_has_written_it(hosted, build, reply, streamed):
    chat = await hosted(build(scripted(reply, reply)[0]))
    parts = [part async for part in chat.stream("Hi")]
    submitted = [part.message async for part in (await chat.submit("Hi")).parts()]
    for read in (parts, submitted):
        assert "".join(part.text for part in read if isinstance(part, TextDelta)) == streamed
    assert await outlines(chat) == [["Total: 7"]] * 2


@pytest.mark.parametrize("reply", [TOTAL, [TextPart("Adding. "), TOTAL]])
async def test_page_shows_an_output_functions_answer_once(there, reply):
    await host(there, Agent(scripted(reply)[0], output_type=total), name="shop")
    app = create_app(there, conversations=["shop"], authenticate=lambda _: "ann")
    run = {"threadId": "c", "runId": "r", "messages": [{"id": "m", "role": "user", "content": "Hi"}]}
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        lines = (await client.post("/ag-ui/shop", json=run)).text.splitlines()
    shown = ""
    for event in (json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:")):
        if event["type"] == "MESSAGES_SNAPSHOT":
            shown = "".join(message["content"] for message in event["messages"] if message["role"] == "assistant")
        elif event["type"] == "TEXT_MESSAGE_CONTENT":
            shown += event["delta"]
    assert shown.count("Total: 7") == 1


async def test_output_tool_yields_json_and_is_no_tool_call(hosted):
    chat = await hosted(Agent(AutomaticModel(custom_output_args={"number": 7}), output_type=Order))
    (response,) = [part async for part in chat.stream("Hi")]
    assert response.output == {"number": 7}


@pytest.mark.parametrize(
    "result",
    [
        Order(number=7),
        {"kind": "tool-return"},
        None,
        BinaryContent(PNG, media_type="image/png"),
        ToolReturn("see", content=[BinaryContent(PNG, media_type="image/png")], metadata={"a": 1}),
    ],
    ids=lambda result: type(result).__name__,
)
async def test_replayed_tool_result_is_the_same_to_the_model(hosted, result):
    def shown(part):
        if part.part_kind == "user-prompt":
            return [getattr(item, "data", item) for item in part.content]
        return part.model_response_str(), [file.data for file in part.files], part.metadata

    calls = []
    model, requests = scripted(ToolCallPart("look"), ConnectionError(), "Done")
    agent = Agent(model)
    agent.tool_plain(name="look")(lambda: calls.append(1) or result)
    assert (await retried(await hosted(agent))).text == "Done"
    assert list(map(shown, requests[2][-1].parts)) == list(map(shown, requests[1][-1].parts))
    assert calls == [1]


@pytest.mark.parametrize("error", [ModelRetry("again"), ToolFailed("gone"), KeyError("recovered")], ids=repr)
async def test_tool_error_that_the_model_saw_is_replayed(hosted, error):
    calls, hooks = [], Hooks()
    model, requests = scripted(ToolCallPart("look"), ConnectionError(), "Done")

    @hooks.on.tool_execute_error
    async def recover(ctx, *, call, tool_def, args, error):
        return "recovered"

    def look():
        calls.append(1)
        raise error

    assert (await retried(await hosted(Agent(model, tools=[look], capabilities=[hooks])))).text == "Done"
    (seen,), (replayed,) = (request[-1].parts for request in requests[1:])
    assert (type(replayed), replayed.content, calls) == (type(seen), error.args[0], [1])


async def test_calls_are_recorded_after_a_hook_has_retried_the_model(hosted):
    calls, hooks = [], Hooks()
    model, requests = scripted(TimeoutError(), ToolCallPart("look"), ConnectionError(), "Done")

    @hooks.on.model_request_error
    async def retry(ctx, *, request_context, error):
        raise ModelRetry("again") if isinstance(error, TimeoutError) else error

    agent = Agent(model, capabilities=[hooks])
    agent.tool_plain(name="look")(lambda: calls.append(1))
    assert (await retried(await hosted(agent))).text == "Done"
    assert (len(requests), calls) == (4, [1])


async def test_fallback_model_still_judges_whole_responses(hosted):
    def is_rude(response: ModelResponse) -> bool:
        return response.text == "No"

    models = (AutomaticModel(custom_output_text=text) for text in ("No", "Yes"))
    assert (await (await hosted(Agent(FallbackModel(*models, fallback_on=is_rude)))).send("Hi")).text == "Yes"


async def test_files_survive_in_the_stored_history(hosted, there):
    model, requests = scripted("A cat", "Black")
    chat = await hosted(Agent(model))
    await chat.send("What is it?", files=[File("image/png", PNG), File("application/pdf", url="https://a.test/b")])
    agent = await chat.agent_id()
    await there.agent_load_state(agent, json.loads(json.dumps(await there.agent_save_state(agent))))
    await chat.send(data={"ask": "colour"})
    text, image, document = requests[1][0].parts[0].content
    assert (text, image.data, document.kind) == ("What is it?", PNG, "document-url")
    assert requests[1][-1].parts[0].content == '{"ask": "colour"}'


@pytest.mark.parametrize("has_validator", [False, True])
async def test_deferred_call_is_a_question_whose_answer_is_its_result(hosted, has_validator):
    model, requests = scripted(ToolCallPart("locate", {"precise": True}), "Thanks")
    agent = Agent(model, output_type=[str, DeferredToolRequests] if has_validator else str)
    if has_validator:
        agent.output_validator(lambda output: output)

    @agent.tool_plain
    def locate(precise: bool):
        raise CallDeferred({"why": "delivery"})

    chat = await hosted(agent)
    (request,) = (await chat.send("Where am I?")).requests
    assert (request.kind, request.tool, request.arguments) == ("question", "locate", {"precise": True})
    assert request.text == '{"why": "delivery"}'
    assert (await chat.send(answers={request.id: {"city": "Oslo"}})).text == "Thanks"
    assert requests[1][-1].parts[0].content == {"city": "Oslo"}


async def test_agents_own_event_handler_still_gets_the_events(hosted):
    kinds = []

    async def watch(ctx, events):
        kinds.extend([event.event_kind async for event in events])

    chat = await hosted(Agent(AutomaticModel(custom_output_text="a b"), capabilities=[ProcessEventStream(watch)]))
    *parts, response = [part async for part in chat.stream("Hi")]
    assert "".join(part.text for part in parts) == response.text == "a b"
    assert "part_start" in kinds


async def test_history_processor_bounds_the_stored_history(hosted, there):
    chat = await hosted(Agent(AutomaticModel(), capabilities=[ProcessHistory(lambda messages: messages[-3:])]))
    for _ in range(5):
        await chat.send("Hi")
    assert len((await there.agent_save_state(await chat.agent_id()))["agent"]["messages"]) == 4


async def test_conversation_of_another_framework_is_refused(hosted, there):
    chat = await hosted(Agent(AutomaticModel()))
    await there.agent_load_state(await chat.agent_id(), {"agent": {"checkpoints": {}}})
    with pytest.raises(ValueError, match="stored by another framework"):
        await chat.send("Hi")


async def test_subclass_passes_deps(hosted):
    class WithUser(PydanticAIAdapter):
        def run_options(self, turn):
            return {"deps": turn.identity.conversation}

    def user(ctx: RunContext[str]):
        return ctx.deps

    chat = await hosted(Agent(AutomaticModel(), deps_type=str, tools=[user]), adapter=WithUser)
    assert [part.result async for part in chat.stream("Hi") if isinstance(part, ToolResult)] == ["ann"]


def results_in(messages):
    parts = (part for message in messages for part in message.parts if part.part_kind == "tool-return")
    return {part.tool_name: part.content if part.outcome == "success" else part.outcome for part in parts}


@pytest.mark.parametrize(
    ("method", "options", "is_streamed"),
    [("send", {}, False), ("submit", {}, True), ("submit", {"stream": False}, False)],
)
async def test_model_streams_only_for_a_reader(hosted, method, options, is_streamed):
    async def stream(messages, info):
        yield "streamed"

    chat = await hosted(Agent(FunctionModel(scripted("whole")[0].function, stream_function=stream)), **options)
    response = await chat.send("Hi") if method == "send" else await (await chat.submit("Hi")).result()
    assert response.text == ("streamed" if is_streamed else "whole")


async def test_agents_own_event_handler_gets_text_while_the_model_streams(hosted):
    seen = asyncio.Event()

    async def stream(messages, info):
        yield "a"
        await seen.wait()
        yield "b"

    async def watch(ctx, events):
        async for event in events:
            if event.event_kind == "part_start":
                seen.set()

    chat = await hosted(Agent(FunctionModel(stream_function=stream), capabilities=[ProcessEventStream(watch)]))
    assert (await within(chat.send("Hi"))).text == "ab"


async def test_union_output_names_its_class(hosted):
    class Refund(BaseModel):
        number: int

    model, _ = scripted(ToolCallPart("final_result_Refund", {"number": 7}))
    response = await (await hosted(Agent(model, output_type=[Order, Refund]))).send("Hi")
    assert (response.output, response.output_type) == ({"number": 7}, "Refund")


async def test_usage_counts_each_call_once_through_delegates_and_retries(hosted):
    clerk = Agent(scripted(ToolCallPart("pay"), ConnectionError(), "Paid")[0], tools=[Tool(lambda: "ok", name="pay")])

    async def delegate(ctx: RunContext):
        return (await clerk.run("Pay", usage=ctx.usage)).output

    model, _ = scripted(ToolCallPart("delegate"), "Done")
    assert (await retried(await hosted(Agent(model, tools=[delegate])))).usage == Usage(40, 4)


async def test_usage_includes_a_response_that_a_fallback_has_rejected(hosted):
    def is_rude(response: ModelResponse) -> bool:
        return response.text == "No"

    chat = await hosted(Agent(FallbackModel(scripted("No")[0], scripted("Yes")[0], fallback_on=is_rude)))
    assert (await chat.send("Hi")).usage == Usage(20, 2)


@pytest.mark.parametrize("name", ["final_result", "check", "book"], ids=["output", "tool", "output function"])
async def test_invalid_answer_is_asked_for_again_and_finished_tools_are_not_repeated(hosted, name):
    def book(number: int):
        if number < 0:
            raise ModelRetry("a positive number, please")
        return Order(number=number)

    paid, invalid = [], {"number": "none" if name == "final_result" else -1}
    valid = ToolCallPart("final_result", {"number": 7})
    wrong = ToolCallPart("check" if name == "check" else "final_result", invalid)
    model, _ = scripted(ToolCallPart("pay"), wrong, valid)
    tools = [Tool(lambda: paid.append(1), name="pay"), Tool(book, name="check")]
    chat = await hosted(Agent(model, tools=tools, output_type=book if name == "book" else Order, retries=0))

    turn = await chat.submit("Hi", retry=Retry(attempts=2, on=UnexpectedModelBehavior, backoff_s=0.01))
    response = await within(turn.result())

    assert (response.output, response.usage, paid) == ({"number": 7}, Usage(30, 3), [1])


async def test_retry_matches_the_providers_error_behind_the_frameworks(hosted):
    wrapper = ModelAPIError("stub", "slow down")
    wrapper.__cause__ = BlockingIOError()
    chat = await hosted(Agent(scripted(wrapper, "Hello")[0]))
    turn = await chat.submit("Hi", retry=Retry(attempts=2, on=BlockingIOError, backoff_s=0.01))
    assert (await within(turn.result())).text == "Hello"


async def test_tool_that_was_cancelled_because_its_sibling_failed_runs_in_the_retry(hosted):
    calls = []

    async def slow():
        calls.append("slow")
        if "failed" not in calls:
            await asyncio.Event().wait()

    async def fail():
        if "failed" not in calls:
            await eventually(lambda: calls)
            calls.append("failed")
            raise ConnectionError

    model, _ = scripted([ToolCallPart("fail"), ToolCallPart("slow")], "Done")
    assert (await retried(await hosted(Agent(model, tools=[slow, fail])))).text == "Done"
    assert calls == ["slow", "failed", "slow"]


@pytest.mark.parametrize("is_delegated", [True, False], ids=["of a delegate", "with an output validator"])
async def test_approval_that_a_run_cannot_return_pauses_the_turn(hosted, is_delegated):
    paid = []

    def pay(amount: int):
        paid.append(amount)

    model, requests = scripted(ToolCallPart("pay", {"amount": 900}), "Paid")
    agent = clerk = Agent(model, tools=[Tool(pay, requires_approval=True)])

    async def delegate():
        return (await clerk.run("Pay")).output

    if is_delegated:
        agent = Agent(scripted(ToolCallPart("delegate"), "Paid")[0], tools=[delegate])
    else:
        agent.output_validator(lambda output: output)
    chat = await hosted(agent)
    (request,) = (await chat.send("Pay")).requests
    response = await chat.send(answers={request.id: {"approved": True, "arguments": {"amount": 9}}})

    assert (request.kind, request.tool, request.arguments) == ("approval", "pay", {"amount": 900})
    assert (response.text, paid, len(requests)) == ("Paid", [9], 2)


@dataclass
class Mailer:
    outbox: list = field(default_factory=list)


async def test_replay_does_not_change_deps_again_that_have_outlived_the_attempt(hosted):
    shared, sent = Mailer(), []

    async def mail(ctx: RunContext):
        ctx.deps.outbox.append("receipt")

    def deliver():
        while shared.outbox:
            sent.append(shared.outbox.pop())
        return "Be brief."

    model, _ = scripted(ToolCallPart("mail"), ConnectionError(), "Done")
    await retried(await hosted(Agent(model, tools=[mail], instructions=deliver), options=lambda turn: {"deps": shared}))
    assert sent == ["receipt"]


async def test_delegate_that_outlives_its_turn_finishes(hosted):
    has_ended, tasks = asyncio.Event(), []
    clerk = Agent(scripted(ToolCallPart("wait"), "Filed")[0])

    @clerk.tool_plain
    async def wait():
        await has_ended.wait()

    async def start():
        tasks.append(asyncio.create_task(clerk.run("File it")))

    chat = await hosted(Agent(scripted(ToolCallPart("start"), "Started")[0], tools=[start]))
    await within((await chat.submit("Hi")).result())
    has_ended.set()
    assert (await within(tasks[0])).output == "Filed"


@pytest.mark.parametrize("is_queued", [False, True], ids=["running", "queued for a retry"])
async def test_stopped_turn_keeps_the_tool_that_had_finished(hosted, is_queued):
    calls = []

    async def refund():
        calls.append("refund")
        return "refunded"

    async def notify():
        await eventually(lambda: len(parts) == 3)
        calls.append("notify")
        if is_queued:
            raise ConnectionError
        await asyncio.Event().wait()

    async def read():
        async for part in turn.parts():
            parts.append(part)  # noqa: PERF401 - each at once

    model, requests = scripted([ToolCallPart("refund"), ToolCallPart("notify")], "It is refunded")
    chat, parts = await hosted(Agent(model, tools=[refund, notify], system_prompt="Be brief.")), []
    turn = await chat.submit("Refund", retry=Retry(backoff_s=600))
    reader = asyncio.create_task(read())
    await eventually(lambda: len(calls) == 2)
    reader.cancel()
    if is_queued:
        await in_state(turn, "queued")
    await turn.cancel(keep=True)
    await chat.send("Refund, I said")

    assert results_in(requests[1]) == {"refund": "refunded", "notify": "interrupted"}
    assert [part.content for part in requests[1][0].parts] == ["Be brief.", "Refund"]
    assert calls == ["refund", "notify"]


async def test_turn_that_is_stopped_before_it_began_keeps_its_message(hosted):
    model, requests = scripted("Hello")

    async def options(turn):
        if turn.input.text == "First":
            began.set()
            await asyncio.Event().wait()
        return {}

    chat, began = await hosted(Agent(model, system_prompt="Be brief."), options=options), asyncio.Event()
    turn = await chat.submit("First")
    await within(began.wait())
    await turn.cancel(keep=True)
    await chat.send("Second")
    prompt = [part.content for message in requests[0] for part in message.parts]
    assert prompt == ["Be brief.", "First", "[This turn was stopped.]", "Second"]


async def test_dismissed_request_keeps_the_tools_beside_it(hosted):
    model, requests = scripted([ToolCallPart("look"), ToolCallPart("pay")], "Hello")
    tools = [Tool(lambda: "seen", name="look"), Tool(lambda: "paid", name="pay", requires_approval=True)]
    chat = await hosted(Agent(model, tools=tools))
    await chat.send("Pay")
    await chat.dismiss(keep=True)
    await chat.send("Never mind")
    assert results_in(requests[1]) == {"look": "seen", "pay": "interrupted"}


async def test_handler_of_deferred_calls_can_wait_for_signals(hosted):
    paid, notified = [], []

    async def handle(ctx, requests):
        (call,) = requests.approvals
        await step("notify", notified.append, call.args["amount"])
        return DeferredToolResults(approvals={call.tool_call_id: await wait_for_signal("approval")})

    def pay(amount: int):
        paid.append(amount)

    model, _ = scripted(ToolCallPart("pay", {"amount": 1}), ToolCallPart("pay", {"amount": 2}), "Done")
    tools = [Tool(pay, requires_approval=True)]
    turn = await (await hosted(Agent(model, tools=tools, capabilities=[HandleDeferredToolCalls(handle)]))).submit("Pay")
    job = await turn.job()
    for count, decision in enumerate([True, False], 1):
        await eventually(lambda count=count: len(notified) == count)
        await in_state(turn, "waiting")
        await job.signal("approval", decision)

    assert ((await within(turn.result())).text, paid, notified) == ("Done", [1], [1, 2])


async def test_output_function_does_not_begin_when_its_turn_is_stopped(hosted):
    calls = []

    async def book(number: int):
        calls.append(number)
        raise ConnectionError

    model, _ = scripted(ToolCallPart("final_result", {"number": 7}))
    turn = await (await hosted(Agent(model, output_type=book))).submit("Book", retry=Retry(backoff_s=600))
    await eventually(lambda: calls)
    await in_state(turn, "queued")
    await turn.cancel(keep=True)
    assert calls == [7]


async def test_failed_request_that_release_0_3_0_recorded_is_skipped(hosted):
    attempts = []

    class BeginsAsOldRelease(PydanticAIAdapter):
        async def run(self, turn):
            attempts.append(turn)
            if len(attempts) > 1:
                return await super().run(turn)
            for record in (None, dump_message(ModelResponse([TextPart("Recorded")]))):
                await step("model @0" if record is None else "model #2 @0", lambda record=record: record)
            raise ConnectionError

    assert (await retried(await hosted(Agent(scripted()[0]), adapter=BeginsAsOldRelease))).text == "Recorded"


def test_missing_private_name_fails_the_import(monkeypatch):
    monkeypatch.setattr("pydantic_ai.capabilities.Hooks", type("Hooks", (), {}))
    with pytest.raises(ImportError, match=r"pydantic-ai-slim .* has no Hooks\._registry"):
        runpy.run_path(compat.__file__)
