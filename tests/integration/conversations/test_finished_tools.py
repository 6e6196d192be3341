"""A tool has finished, although its result or its changes can't be stored, and the turn is replayed."""

import copy
import gc
import threading
import time
import weakref
from collections import defaultdict
from contextlib import nullcontext
from dataclasses import dataclass
from decimal import Decimal

import pytest
from agent_framework import Agent as FrameworkAgent
from agent_framework import (
    BaseChatClient,
    ChatResponse,
    Content,
    FunctionInvocationContext,
    FunctionInvocationLayer,
    Message,
)
from autogen_agentchat.agents import AssistantAgent
from autogen_core import FunctionCall
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient
from pydantic import BaseModel
from pydantic_ai import Agent, ModelResponse, RunContext, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.integration.conversations.functions.clerks import difference_of, failing_once, submitted
from tests.support.clusters import eventually
from tests.support.timeouts import DEADLINE_S
from zmqagents import JobError, JobFailedError, Retry, step
from zmqagents.conversations import Conversation, ask, host, recorded
from zmqagents.conversations.replay.recording import LOST_RESULT

pytestmark = pytest.mark.integration

RETRY = Retry(attempts=3, backoff_s=0.01)
MODEL_INFO = {"vision": False, "function_calling": True, "json_output": False, "structured_output": False, "family": ""}


def pydantic_agent(*tools, failures=1):
    """Calls the tools in order. Its next request fails so often, and then it repeats the first result."""
    errors = [ConnectionError("the provider is down") for _ in range(failures)]

    async def respond(messages, _info):
        if (count := len(messages) // 2) < len(tools):
            return ModelResponse([ToolCallPart(tools[count].__name__, {})])
        if errors:
            raise errors.pop()
        return ModelResponse([TextPart(messages[2].parts[0].content)])

    return Agent(FunctionModel(respond), tools=tools)


def framework_agent(tool):
    errors = [ConnectionError("the provider is down")]

    class Client(FunctionInvocationLayer, BaseChatClient):
        async def _inner_get_response(self, *, messages, **_):
            if len(messages) == 1:
                call = Content.from_function_call("1", tool.__name__, arguments={})
                return ChatResponse(messages=[Message("assistant", [call])])
            if errors:
                raise errors.pop()
            return ChatResponse(messages=[Message("assistant", [messages[-1].contents[0].result])])

    return FrameworkAgent(Client(), tools=[tool])


def agentchat_agent(tool):
    errors = [ConnectionError("the provider is down")]

    class Client(ReplayChatCompletionClient):
        async def create(self, messages, **_):
            if len(messages) > 1 and errors:
                raise errors.pop()
            content = (
                [FunctionCall("1", "{}", tool.__name__)] if len(messages) == 1 else messages[-1].content[0].content
            )
            return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(1, 1), cached=False)

    client = Client([], model_info=MODEL_INFO)
    return AssistantAgent("shop", client, tools=[tool], system_message=None, max_tool_iterations=2)


async def retried(runtime, agent, **options):
    """Returns the response's text, and the job's warnings as one text."""
    await host(runtime, agent, name="shop", stream=False, **options)
    turn = await Conversation(runtime, "shop", "ann").submit("Refund", retry=RETRY)
    text = (await turn.result()).text
    return text, "\n".join((await (await turn.job()).status()).warnings)


@pytest.fixture
def refunds():
    return []


async def test_live_object_in_deps_is_a_lost_change(there, refunds):
    async def refund(ctx: RunContext) -> str:
        refunds.append(7)
        ctx.deps["lock"] = threading.Lock()
        return "paid"

    text, warnings = await retried(there, pydantic_agent(refund), options=lambda _: {"deps": {}})
    assert (text, refunds) == ("paid", [7])
    assert "change of deps.lock is not made again" in warnings


@pytest.mark.filterwarnings("ignore:AgentSession state value")
async def test_live_object_in_a_session_is_a_lost_change(there, refunds):
    async def refund(context: FunctionInvocationContext) -> str:
        refunds.append(7)
        context.session.state["lock"] = threading.Lock()
        return "paid"

    text, warnings = await retried(there, framework_agent(refund))
    assert (text, refunds) == ("paid", [7])
    assert "change of session.state['lock'] is not made again" in warnings


@pytest.mark.parametrize("build", [pydantic_agent, framework_agent, agentchat_agent])
async def test_result_that_is_too_large_is_replaced_only_in_a_resumed_retry(cluster, store, refunds, build):
    async def refund() -> str:
        refunds.append(7)
        return "x" * 2**20

    runtime = await cluster.host(state=store, max_message_bytes=2**20)
    await host(runtime, build(refund), name="shop", stream=False)
    turn = await Conversation(runtime, "shop", "ann").submit("Refund", retry=RETRY)
    with pytest.raises(JobFailedError, match="is replayed without its result"):
        await turn.result()
    await turn.resume(changed="keep")
    assert ((await turn.result()).text, refunds) == (LOST_RESULT, [7])


@pytest.mark.parametrize("is_read", [True, False])
async def test_job_goes_on_without_a_large_result_only_if_a_stored_answer_has_used_it(cluster, store, is_read):
    async def fetch() -> str:
        return "x" * 2**20

    async def handle():
        agent = AssistantAgent("reader", client, tools=[fetch], reflect_on_tool_use=is_read)
        text = (await recorded("read", agent.run, task="Read")).messages[-1].content
        fail()
        return text

    call = CreateResult(
        finish_reason="stop", content=[FunctionCall("1", "{}", "fetch")], usage=RequestUsage(1, 1), cached=False
    )
    client, fail = ReplayChatCompletionClient([call, "A summary"], model_info=MODEL_INFO), failing_once()
    job = await submitted(await cluster.host(state=store, max_message_bytes=2**20), handle)
    if is_read:
        assert await job.result() == "A summary"
    else:
        assert "is replayed without its result" in await difference_of(job)


async def test_result_that_is_no_json_stops_the_answer_to_a_question(there, refunds):
    async def refund() -> object:
        refunds.append(7)
        return threading.Lock()

    async def confirm() -> str:
        return await ask("Anything else?")

    async def respond(messages, _info):
        calls = [ToolCallPart("refund", {}), ToolCallPart("confirm", {})]
        return ModelResponse(calls if len(messages) == 1 else [TextPart(messages[-1].parts[0].content)])

    await host(there, Agent(FunctionModel(respond), tools=[refund, confirm]), name="shop")
    chat = Conversation(there, "shop", "ann")
    (request,) = (await chat.send("Refund")).requests
    with pytest.raises(JobError, match="is replayed without its result"):
        await chat.send(answers={request.id: "No"})
    assert refunds == [7]


async def test_tool_that_must_run_again_gives_the_job_a_warning(there, refunds):
    async def refund(ctx: RunContext) -> str:
        refunds.append(7)
        ctx.messages[0] = copy.copy(ctx.messages[0])
        return "paid"

    text, warnings = await retried(there, pydantic_agent(refund))
    assert (text, refunds) == ("paid", [7, 7])
    assert "runs again: it changes ctx.messages" in warnings


async def test_shared_list_gets_no_second_item_although_it_is_empty_again(there, refunds):
    outbox = []

    async def refund(ctx: RunContext) -> str:
        ctx.deps["outbox"].append(7)
        return "paid"

    def options(_turn):
        refunds.extend(outbox)
        outbox.clear()
        return {"deps": {"outbox": outbox}}

    assert await retried(there, pydantic_agent(refund), options=options) == ("paid", "")
    assert (refunds, outbox) == ([7], [])


class Document:
    pass


@dataclass
class Deps:
    document: Document


def as_dict(document):
    return {"document": document}


@pytest.mark.parametrize(("make_deps", "end"), [(Deps, "success"), (as_dict, "failure"), (as_dict, "retry")])
async def test_turn_that_has_ended_retains_no_deps(there, make_deps, end, caplog):
    caplog.set_level("CRITICAL", "zmqagents")  # a captured record would retain the traceback
    documents = weakref.WeakSet()

    async def verify(ctx: RunContext) -> str:
        getattr(ctx.deps, "__dict__", ctx.deps)["is_verified"] = True
        return "verified"

    def options(_turn):
        documents.add(document := Document())
        return {"deps": make_deps(document)}

    await host(there, pydantic_agent(verify, failures=end != "success"), name="shop", options=options)
    chat = Conversation(there, "shop", "ann")
    if end == "retry":
        await (await chat.submit("Verify", retry=RETRY)).result()
    else:
        with pytest.raises(ConnectionError) if end == "failure" else nullcontext():
            await chat.send("Verify")

    def are_freed():
        gc.collect()
        return not documents

    await eventually(are_freed)


class Slotted:
    __slots__ = ("totals",)


class Extensible(BaseModel, extra="allow"):
    pass


@pytest.mark.parametrize("new_deps", [Slotted, Extensible])
async def test_attribute_outside_a_dictionary_is_replayed_with_its_factory(there, new_deps):
    seen = []

    async def begin(ctx: RunContext) -> str:
        ctx.deps.totals = defaultdict(Decimal, tea=Decimal(2))
        return "begun"

    def options(_):
        seen.append(new_deps())
        return {"deps": seen[-1]}

    _, warnings = await retried(there, pydantic_agent(begin), options=options)
    assert (len(seen), seen[-1].totals) == (2, {"tea": 2})
    assert (seen[-1].totals["cups"], warnings) == (0, "")


@pytest.mark.parametrize("caller", ["agent", "delegate"])
async def test_tool_in_a_thread_is_not_repeated_if_a_tool_beside_it_fails(there, refunds, caller):
    has_begun, has_failed = threading.Event(), threading.Event()

    def refund() -> str:
        has_begun.set()
        assert has_failed.wait(DEADLINE_S)
        time.sleep(0.1)  # by then the attempt would have ended
        refunds.append(7)
        return "paid"

    async def look_up() -> str:
        await eventually(has_begun.is_set)
        if not has_failed.is_set():
            has_failed.set()
            raise ConnectionError
        return "found"

    async def delegate() -> str:
        return (await Agent("test", tools=[refund]).run("Refund")).output

    _, warnings = await retried(there, Agent("test", tools=[refund if caller == "agent" else delegate, look_up]))
    assert (refunds, warnings) == ([7], "")


async def test_step_that_captures_the_context_of_its_tool_is_replayed_without_a_warning(there, refunds):
    errors = [ConnectionError()]

    async def refund(ctx: RunContext) -> str:
        await step("refund", lambda: refunds.append(ctx.deps))
        await step("note", lambda given: None, ctx)
        if errors:
            raise errors.pop()
        return "paid"

    assert await retried(there, pydantic_agent(refund, failures=0), options=lambda _: {"deps": 7}) == ("paid", "")
    assert refunds == [7]
