"""What is particular to Pydantic AI. conformance/ has what all frameworks share."""

import json

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, BinaryContent, CallDeferred, DeferredToolRequests, ModelRetry, RunContext, ToolReturn
from pydantic_ai.capabilities import Hooks, ProcessEventStream, ProcessHistory
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel as AutomaticModel

from tests.integration.clusters import within
from zmqagents import Retry
from zmqagents.conversations import Conversation, File, TextDelta, ToolResult, host
from zmqagents.pydantic_ai import PydanticAIAdapter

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
        return ModelResponse([TextPart(response) if isinstance(response, str) else response])

    return FunctionModel(respond), requests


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
