"""Patterns from the manual of Agent Framework."""

import asyncio
import uuid
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel

pytest.importorskip("agent_framework")

from agent_framework import (
    Agent,
    AgentExecutor,
    AgentExecutorResponse,
    AgentResponse,
    BaseChatClient,
    ChatMiddlewareLayer,
    ChatResponse,
    ChatResponseUpdate,
    Content,
    ContextProvider,
    Executor,
    FunctionExecutor,
    FunctionInvocationContext,
    FunctionInvocationLayer,
    FunctionMiddleware,
    Message,
    MiddlewareTermination,
    SlidingWindowStrategy,
    WorkflowAgent,
    WorkflowBuilder,
    WorkflowContext,
    WorkflowExecutor,
    agent_middleware,
    chat_middleware,
    function_middleware,
    handler,
    register_state_type,
    response_handler,
    tool,
)
from agent_framework.orchestrations import ConcurrentBuilder, GroupChatBuilder, HandoffBuilder, SequentialBuilder

from tests.differential.harness import Answer, Patterns, compare
from tests.differential.in_job import compare_recorded
from tests.differential.killing import compare_killed
from zmqagents.agent_framework.adapter import FrameworkAdapter
from zmqagents.conversations import InputRequest, TextDelta, ToolCall, TurnResponse, Usage

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings(r"ignore:\[PROGRESSIVE_TOOLS\]")]


class Client(FunctionInvocationLayer, ChatMiddlewareLayer, BaseChatClient):
    """Gives its replies in order, by the number of tool rounds since the user's message. Then it repeats the last line.

    A reply is a text, a dictionary of tools and their arguments, or a function of the prompt that returns either.
    """

    def __init__(self, probe, *replies, name="model"):
        super().__init__()
        self.probe, self.replies, self.name = probe, replies, name

    def _inner_get_response(self, *, messages, stream, options, **_):
        updates, wanted = self._updates(list(messages), options), options.get("response_format")
        if stream:
            return self._build_response_stream(updates, response_format=wanted)
        return ChatResponse.from_update_generator(updates, output_format_type=wanted)

    async def _updates(self, messages, options):
        prompt = [f"{one.role}: {' & '.join(filter(None, map(text_of, one.contents)))}" for one in messages]
        tools = [one.name for one in options.get("tools") or ()]
        await self.probe.model([options.get("instructions"), prompt, tools], self.name)
        start = max((n for n, one in enumerate(messages) if one.role == "user" and one.text), default=0)
        number = sum(any(content.type == "function_call" for content in one.contents) for one in messages[start:])
        reply = self.replies[number] if number < len(self.replies) else f"{self.name} saw {prompt[-1]}"
        reply = reply(prompt) if callable(reply) else reply
        if isinstance(reply, str):
            contents = [Content.from_text(reply[:4]), Content.from_text(reply[4:])]
        else:  # as with a provider, a repeated call has a new id
            contents = [
                Content.from_function_call(uuid.uuid4().hex, name, arguments=one) for name, one in reply.items()
            ]
        for content in (*contents, Content.from_usage({"input_token_count": 10, "output_token_count": 1})):
            yield ChatResponseUpdate(role="assistant", contents=[content])


def text_of(content):
    return f"{content.name}({content.arguments})" if content.type == "function_call" else content.text or content.result


def agent(name, probe, *replies, **options):
    return Agent(Client(probe, *replies, name=name), name=name, **options)


def action(probe, name, error=None, **options):
    async def run(item: str = "") -> str:
        await probe.tool(name, item=item)
        if error is not None:
            raise error
        return f"{name} {item} done"

    return tool(run, name=name, **options)


def unhosted(hosted, arguments=dict):
    session, asked = hosted.create_session(), []

    async def take(turn):
        messages = turn.text if not isinstance(turn, Answer) else [answer_to(asked, turn.value)]
        is_waiting = asked and isinstance(hosted, WorkflowAgent)
        response = await hosted.run(messages, session=None if is_waiting else session, **arguments())
        contents = [content for message in response.messages for content in message.contents]
        asked[:] = [one for one in contents if one.type == "function_approval_request" or one.name == "request_info"]
        return TurnResponse(response.text, response.value, requests=tuple(map(request_of, asked)))

    return take


def request_of(content):
    if content.type == "function_approval_request":
        return InputRequest("", "approval", "", content.function_call.name, content.function_call.parse_arguments())
    return InputRequest("", arguments=content.parse_arguments()["request_event"]["data"])


def answer_to(asked, value):
    if asked[0].type == "function_approval_request":
        return Message("user", [one.to_function_approval_response(value) for one in asked])
    return Message("tool", [Content("function_result", call_id=one.call_id, result=value) for one in asked])


def streams_from(*sources):
    def check(parts):
        assert {part.source for part in parts[0] if isinstance(part, TextDelta | ToolCall)} == set(sources)

    return check


def streams_only(text):
    def check(parts):
        assert "".join(part.text for part in parts[0]) == text

    return check


patterns = Patterns(FrameworkAdapter, unhosted, usage_per_call=Usage(10, 1))


# -- tools -------------------------------------------------------------------------------------------------------------


@patterns.add("Order tea", "And milk", check_parts=streams_from(""))
def parallel_and_consecutive_tools(probe):
    def ship(item: str) -> str:
        probe.tool_sync("ship", item=item)
        return "shipped"

    replies = {"pay": {"item": "a"}, "ship": {"item": "a"}}, {"pay": {"item": "b"}}
    return agent("shop", probe, *replies, tools=[action(probe, "pay"), ship])


@patterns.add("Order tea")
def failing_tool(probe):
    tools = [action(probe, "card", ConnectionError("declined")), action(probe, "invoice")]
    return agent("shop", probe, {"card": {}}, {"invoice": {}}, tools=tools)


@patterns.add("Refund 7", Answer(True), "Refund 8", Answer(False), is_killed=True)
def approval(probe):
    refund = action(probe, "refund", approval_mode="always_require")
    return agent("shop", probe, {"find": {}}, {"refund": {"item": "tea"}}, tools=[action(probe, "find"), refund])


class Verdict(BaseModel):
    is_approved: bool


@patterns.add("A taxi?")
def structured_output(probe):
    options = {"tools": [action(probe, "rules")], "default_options": {"response_format": Verdict}}
    return agent("judge", probe, {"rules": {}}, '{"is_approved": true}', **options)


@patterns.add("Pay twice")
def limit_on_invocations(probe):
    return agent("shop", probe, {"pay": {}}, {"pay": {}}, tools=[action(probe, "pay", max_invocations=1)])


@patterns.add("Settle it", "And the next", check_parts=streams_from("", "clerk"))
def agent_as_tool(probe):
    clerk = agent("clerk", probe, {"pay": {}}, tools=[action(probe, "pay")])
    return agent("boss", probe, {"clerk": {"task": "Pay"}}, tools=[clerk.as_tool()])


@patterns.add("Translate")
def parallel_agents_in_a_tool_that_start_in_another_order(probe):
    async def translate() -> str:
        words = ["one", "two"][:: -1 if probe.was_lost else 1]
        responses = await asyncio.gather(*(agent("translator", probe).run(word) for word in words))
        return str(sorted(zip(words, (response.text for response in responses), strict=True)))

    return agent("boss", probe, {"translate": {}}, tools=[translate])


@patterns.add("Refund", repeats=("unlock",), warning="repeats tool unlock: it adds tools")
def tool_that_adds_tools(probe):
    async def unlock(context: FunctionInvocationContext) -> str:
        await probe.tool("unlock")
        context.add_tools(action(probe, "refund"))
        return "unlocked"

    return agent("shop", probe, {"unlock": {}, "pay": {}}, {"refund": {}}, tools=[unlock, action(probe, "pay")])


@patterns.add("Pay")
def tool_that_removes_tools(probe):
    async def lock(context: FunctionInvocationContext) -> str:
        await probe.tool("lock")
        context.remove_tools("pay")
        return "locked"

    return agent("shop", probe, {"lock": {}}, tools=[lock, action(probe, "pay")])


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


register_state_type(Basket, type_id="basket", encoder=vars, decoder=lambda data: Basket(data["items"]))


def shopper(probe, basket_of):
    async def add(item: str, context: FunctionInvocationContext) -> str:
        await probe.tool("add", item=item)
        basket_of(context).items.append(item)
        return str(basket_of(context).items)

    return agent("shop", probe, *({"add": {"item": item}} for item in "abc"), tools=[add])


@patterns.add("Shop", "More")
def tool_that_changes_an_object_in_the_session(probe):
    return shopper(probe, lambda context: context.session.state.setdefault("basket", Basket()))


def with_basket(_turn=None):
    return {"function_invocation_kwargs": {"basket": Basket()}}


@patterns.add("Shop", options={"options": with_basket}, unhosted=lambda hosted: unhosted(hosted, with_basket))
def tool_that_changes_its_runtime_arguments(probe):
    return shopper(probe, lambda context: context.kwargs["basket"])


def with_notes(_turn=None):
    return {"function_invocation_kwargs": {"notes": {"counts": Counter(), "log": deque()}, "queue": deque(maxlen=2)}}


@patterns.add(
    "Shop", options={"options": with_notes}, unhosted=lambda hosted: unhosted(hosted, with_notes), warning="connection"
)
def tool_that_leaves_standard_values_and_a_live_object(probe):
    async def add(item: str, context: FunctionInvocationContext) -> str:
        await probe.tool("add", item=item)
        notes, queue, state = context.kwargs["notes"], context.kwargs["queue"], context.session.state
        seen = repr([notes["counts"], notes["log"], notes.get("at"), queue, state.get("counts")])
        state.setdefault("counts", Counter())[item] += 1
        notes["counts"][item] += 1
        notes["log"].append(item)
        notes.update(at=datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin")), connection=Connection())
        queue.append(item)
        return seen

    return agent("shop", probe, *({"add": {"item": item}} for item in "ab"), tools=[add])


@patterns.add("Pay", "Again")
def client_that_wraps_another(probe):
    class Plain(Client):
        get_response = BaseChatClient.get_response

    class Router(Client):
        def _inner_get_response(self, *, messages, stream, options, **_):
            return Plain(probe, {"pay": {}}, {"pay": {"item": "b"}}).get_response(
                messages, stream=stream, options=options
            )

    return Agent(Router(probe), tools=[action(probe, "pay")])


@patterns.add("Research")
def tool_whose_agent_times_out(probe):
    class Silent(Client):
        async def _updates(self, messages, options):
            yield await asyncio.Event().wait()

    async def research() -> str:
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(Agent(Silent(probe)).run("Quick"), 0.01)
        return (await agent("scout", probe, {"buy": {}}, tools=[action(probe, "buy")]).run("Slow")).text

    return agent("boss", probe, {"research": {}}, tools=[research])


# -- memory ------------------------------------------------------------------------------------------------------------


@patterns.add("I am Ann", "Who am I?")
def context_provider_with_a_model_and_a_tool(probe):
    class Memory(ContextProvider):
        async def before_run(self, *, agent, session, context, state):
            async def note() -> str:
                await probe.tool("note")
                state["notes"] = state.get("notes", 0) + 1
                return "noted"

            context.extend_instructions(self.source_id, str(sorted(state.items())))
            context.extend_tools(self.source_id, [note])

        async def after_run(self, *, agent, session, context, state):
            state["facts"] = (await Client(probe, name="extractor").get_response(context.input_messages)).text

    return agent("friend", probe, {"note": {}}, context_providers=[Memory("memory")])


@patterns.add("one", "two", "three")
def compaction(probe):
    return agent("brief", probe, compaction_strategy=SlidingWindowStrategy(keep_last_groups=2))


# -- middleware --------------------------------------------------------------------------------------------------------


@patterns.add("Pay")
def function_middleware_that_ends_the_loop(probe):
    @function_middleware
    async def stop_after_payment(context, call_next):
        await call_next()
        if context.function.name == "pay":
            raise MiddlewareTermination

    tools = [action(probe, "find"), action(probe, "pay")]
    return agent("shop", probe, {"find": {}}, {"pay": {}}, tools=tools, middleware=[stop_after_payment])


@patterns.add("Pay thrice")
def function_middleware_with_a_budget(probe):
    class Budget(FunctionMiddleware):
        left = 2

        async def process(self, context, call_next):
            self.left -= 1
            if self.left < 0:
                context.result = "over budget"
            else:
                await call_next()

    return agent("shop", probe, *[{"pay": {}}] * 3, tools=[action(probe, "pay")], middleware=[Budget()])


def redacted(response):
    return AgentResponse(messages=[Message("assistant", [response.text.replace("hunter2", "***")])])


@patterns.add("The password?", options={"stream": True}, check_parts=streams_only("It is ***"))
def guardrail_that_replaces_the_result(probe):
    @agent_middleware
    async def redact(context, call_next):
        if context.stream:
            context.stream_result_transforms.append(redacted)
        await call_next()
        if not context.stream:
            context.result = redacted(context.result)

    return agent("vault", probe, "It is hunter2", middleware=[redact])


@patterns.add("The password?", raises=True, options={"stream": True}, check_parts=streams_only(""))
def guardrail_that_rejects_the_result(probe):
    def check(response):
        if "hunter2" in response.text:
            raise PermissionError("a secret")

    @chat_middleware
    async def gate(context, call_next):
        context.stream_result_gates_after.append(check)
        await call_next()
        if not context.stream:
            check(context.result)

    return agent("vault", probe, "It is hunter2", middleware=[gate])


@agent_middleware
async def redact_run(context, call_next):
    await call_next()
    if isinstance(context.result, AgentResponse):
        context.result = redacted(context.result)


@chat_middleware
async def redact_call(context, call_next):
    await call_next()
    if isinstance(context.result, ChatResponse) and context.result.text:
        context.result = ChatResponse(messages=redacted(context.result).messages)


def vault(probe, **options):
    return agent("vault", probe, {"find": {}}, "It is hunter2", tools=[action(probe, "find")], **options)


def shows_redacted(parts):
    assert [part.text for part in parts[0] if isinstance(part, TextDelta)] == ["It is ***"]


redacting = {"check_parts": shows_redacted, "usage_per_call": None}


@patterns.add("The password?", "Again?", **redacting)
def redacting_agent(probe):
    return vault(probe, middleware=[redact_run])


@patterns.add("The password?", "Again?", **redacting)
def redacting_client(probe):
    hosted = vault(probe)
    hosted.client.chat_middleware.append(redact_call)
    return hosted


def with_redaction(_turn=None):
    return {"middleware": [redact_run]}


@patterns.add(
    "The password?",
    options={"options": with_redaction},
    unhosted=lambda one: unhosted(one, with_redaction),
    **redacting,
)
def redacting_options(probe):
    return vault(probe)


@patterns.add("The password?", "Again?", **redacting)
def redacting_context_provider(probe):
    class Redaction(ContextProvider):
        async def before_run(self, *, context, **_):
            context.extend_middleware(self.source_id, redact_call)

    return vault(probe, context_providers=[Redaction("redaction")], require_per_service_call_history_persistence=True)


@patterns.add("The password?", "Again?", is_shareable=False, **redacting)
def redacting_agent_in_a_workflow(probe):
    return SequentialBuilder(participants=[vault(probe, middleware=[redact_run])]).build().as_agent(name="team")


@patterns.add("Refund 7", Answer(True), usage_per_call=None)
def approval_under_redaction(probe):
    refund = action(probe, "refund", approval_mode="always_require")
    return agent("shop", probe, {"refund": {}}, "It is hunter2", tools=[refund], middleware=[redact_call])


@patterns.add("Pay", options={"stream": False}, usage_per_call=None)
def chat_middleware_that_retries(probe):
    @chat_middleware
    async def retry(context, call_next):
        try:
            await call_next()
        except ConnectionError:
            context.messages.append(Message("system", ["Try again"]))
            await call_next()

    def fail_first(prompt):
        if prompt[-1].startswith("user"):
            raise ConnectionError("busy")
        return {"pay": {}}

    return agent("shop", probe, fail_first, tools=[action(probe, "pay")], middleware=[retry])


# -- workflows ---------------------------------------------------------------------------------------------------------

workflows = {"is_shareable": False}


@patterns.add("A slogan", "Another", is_killed=True, check_parts=streams_from("writer", "reviewer"), **workflows)
def sequential_orchestration(probe):
    writer = agent("writer", probe, {"save": {}}, tools=[action(probe, "save")])
    return SequentialBuilder(participants=[writer, agent("reviewer", probe)]).build().as_agent(name="team")


@patterns.add("A launch", **workflows)
def concurrent_orchestration(probe):
    experts = [agent(name, probe, {"buy": {"item": name}}, tools=[action(probe, "buy")]) for name in ("legal", "sales")]
    return ConcurrentBuilder(participants=experts).build().as_agent(name="team")


@patterns.add("A refund", **workflows)
def handoff_orchestration(probe):
    options = {"require_per_service_call_history_persistence": True}
    triage = agent("triage", probe, {"handoff_to_refunds": {}}, **options)
    refunds = agent("refunds", probe, {"refund": {}}, "Refunded", tools=[action(probe, "refund")], **options)
    builder = HandoffBuilder(
        participants=[triage, refunds], termination_condition=lambda said: "Refunded" in said[-1].text
    )
    return builder.with_start_agent(triage).build().as_agent(name="team")


@patterns.add("Discuss", **workflows)
def group_chat_orchestration(probe):
    names = ["pro", "contra"]
    members = [agent(name, probe) for name in names]
    builder = GroupChatBuilder(
        participants=members, selection_func=lambda state: names[state.current_round % 2], max_rounds=3
    )
    return builder.build().as_agent(name="team")


@patterns.add("Publish", "Again", **workflows)
def workflow_as_tool(probe):
    writer = agent("writer", probe, {"save": {}}, tools=[action(probe, "save")])
    desk = SequentialBuilder(participants=[writer, agent("critic", probe)]).build().as_agent(name="desk")
    return agent("editor", probe, {"desk": {"task": "Write"}}, tools=[desk.as_tool()])


@patterns.add("A taxi", **workflows)
def executors_with_shared_state_and_a_condition(probe):
    async def register(messages: list[Message], context: WorkflowContext[str]) -> None:
        await probe.tool("register")
        context.set_state("claim", messages[-1].text)
        await context.send_message(messages[-1].text)

    async def audit(result: AgentExecutorResponse, context: WorkflowContext[AgentExecutorResponse]) -> None:
        await probe.tool("audit")
        await context.send_message(result)

    async def pay(result: AgentExecutorResponse, context: WorkflowContext[Any, str]) -> None:
        await probe.tool("pay", claim=context.get_state("claim"))
        await context.yield_output(f"Paid: {result.agent_response.value!r}")

    judge = AgentExecutor(agent("judge", probe, '{"is_approved": true}', default_options={"response_format": Verdict}))
    first, second, last = map(FunctionExecutor, (register, audit, pay))
    builder = WorkflowBuilder(start_executor=first, output_from=[last]).add_edge(first, judge).add_edge(judge, second)
    return builder.add_edge(second, last, lambda result: result.agent_response.value.is_approved).build().as_agent()


@patterns.add("Guess", **workflows)
def loop_of_executors_with_their_own_state(probe):
    class Guesser(Executor):
        def __init__(self):
            super().__init__("guesser")
            self.agent, self.guesses = agent("guesser", probe), []

        @handler
        async def guess(self, hint: list[Message] | str, context: WorkflowContext[str]) -> None:
            self.guesses.append((await self.agent.run(f"guess {len(self.guesses)}")).text)
            await context.send_message(" ".join(self.guesses))

    class Judge(Executor):
        rounds = 0

        @handler
        async def judge(self, guesses: str, context: WorkflowContext[str, str]) -> None:
            self.rounds += 1
            await probe.tool("judge", rounds=self.rounds)
            await (context.send_message("higher") if self.rounds < 3 else context.yield_output(guesses))

        async def on_checkpoint_save(self):
            return {"rounds": self.rounds}

        async def on_checkpoint_restore(self, state):
            self.rounds = state["rounds"]

    guesser, judge = Guesser(), Judge("judge")
    builder = WorkflowBuilder(start_executor=guesser, output_from=[judge])
    return builder.add_edge(guesser, judge).add_edge(judge, guesser).build().as_agent()


@patterns.add("A trip", Answer("yes"), **workflows)
def request_for_information(probe):
    class Gate(Executor):
        @handler
        async def ask(self, result: AgentExecutorResponse, context: WorkflowContext) -> None:
            await probe.tool("reserve")
            await context.request_info(f"Book {result.agent_response.text}?", str)

        @response_handler
        async def book(self, request: str, answer: str, context: WorkflowContext[Any, str]) -> None:
            await probe.tool("book", request=request, answer=answer)
            await context.yield_output("Booked")

    planner, gate = AgentExecutor(agent("planner", probe)), Gate("gate")
    return WorkflowBuilder(start_executor=planner, output_from=[gate]).add_edge(planner, gate).build().as_agent()


@patterns.add("Ship", **workflows)
def fan_out_to_a_sub_workflow(probe):
    def stage(name):
        async def run(given: list[Message] | str, context: WorkflowContext[str, str]) -> None:
            await probe.tool(name)
            await (context.yield_output if name == "pack" else context.send_message)(name)

        return FunctionExecutor(run, id=name)

    async def join(parts: list[str], context: WorkflowContext[Any, str]) -> None:
        await probe.tool("join", parts=parts)
        await context.yield_output(" ".join(parts))

    pack, start, bill, end = stage("pack"), stage("start"), stage("bill"), FunctionExecutor(join)
    inner = WorkflowExecutor(WorkflowBuilder(start_executor=pack, output_from=[pack]).build(), "inner")
    builder = WorkflowBuilder(start_executor=start, output_from=[end]).add_fan_out_edges(start, [inner, bill])
    return builder.add_fan_in_edges([inner, bill], end).build().as_agent()


@patterns.add("Read", repeats=("open",), warning="repeats executor open: what it has sent", **workflows)
def executor_that_sends_a_live_object(probe):
    async def send(messages: list[Message], context: WorkflowContext[Connection]) -> None:
        await probe.tool("open")
        await context.send_message(Connection())

    async def read(connection: Connection, context: WorkflowContext[Any, str]) -> None:
        await probe.tool("read")
        await context.yield_output("Read")

    first, last = FunctionExecutor(send, id="open"), FunctionExecutor(read)
    return WorkflowBuilder(start_executor=first, output_from=[last]).add_edge(first, last).build().as_agent()


class Connection:
    pass


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_agent_behaves_as_unhosted(pattern):
    await compare(pattern)


async def test_hosted_agent_behaves_as_unhosted_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)


@pytest.mark.parametrize("pattern", [one for one in patterns if one.is_killed or "middleware" in str(one)], ids=str)
async def test_recorded_run_equals_the_plain_one(pattern):
    await compare_recorded(pattern)


@pytest.mark.soak
@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_recorded_run_equals_the_plain_one_wherever_an_attempt_is_lost(pattern):
    await compare_recorded(pattern, everywhere=True)
