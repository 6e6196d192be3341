"""Patterns from the manual of Pydantic AI, unhosted and hosted."""

import asyncio
import json
import uuid
from collections import Counter, defaultdict, deque
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pydantic_ai
import pytest
from mcp.server.fastmcp import FastMCP
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    CustomEvent,
    DeferredToolRequests,
    DeferredToolResults,
    FunctionToolset,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RunContext,
    Tool,
    ToolApproved,
    ToolDenied,
    ToolOutput,
    ToolReturn,
)
from pydantic_ai.capabilities import (
    Capability,
    HandleDeferredToolCalls,
    Hooks,
    ProcessEventStream,
    ProcessHistory,
)
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai.usage import RequestUsage

from tests.differential.harness import Answer, Patterns, Say, compare
from tests.differential.in_job import compare_recorded
from tests.differential.killing import compare_killed
from zmqagents.conversations import File, InputRequest, TextDelta, TurnResponse
from zmqagents.pydantic_ai import PydanticAIAdapter

pytestmark = pytest.mark.integration

# The lowest supported version lacks these.
ModelConnectionError = getattr(pydantic_ai.exceptions, "ModelConnectionError", None)
ModelFallback = getattr(pydantic_ai.capabilities, "ModelFallback", None)
RetryOnModelErrors = getattr(pydantic_ai.capabilities, "RetryOnModelErrors", None)

PNG = b"\x89PNG\xff"


# -- the scripted model ------------------------------------------------------------------------------------------------


@dataclass
class Broken:
    """A response that fails, in a stream after its first word."""

    error: Exception


def call(name, **arguments):
    return name, arguments


def scripted(probe, *responses, name="model"):
    """Gives the nth response to a history that has n responses. Each is a text, a call, a list of those, an exception,
    or a function of the prompt and of how often it was sent before.
    """

    async def parts_for(messages, info):
        prompt = [info.instructions, sorted(tool.name for tool in info.function_tools), *map(shown, messages)]
        repeats = await probe.model(prompt, name)
        response = responses[sum(message.kind == "response" for message in messages)]
        response = response(json.dumps(prompt, default=str), repeats) if callable(response) else response
        if isinstance(response, Exception):
            raise response
        return response if isinstance(response, list) else [response]

    async def respond(messages, info):
        parts = await parts_for(messages, info)
        if isinstance(parts[0], Broken):
            raise parts[0].error
        parts = [TextPart(one) if isinstance(one, str) else ToolCallPart(one[0], json.dumps(one[1])) for one in parts]
        return ModelResponse(parts, usage=RequestUsage(input_tokens=50, output_tokens=5))

    async def stream(messages, info):
        for index, part in enumerate(await parts_for(messages, info)):
            if isinstance(part, Broken):
                yield "Let "
                raise part.error
            if isinstance(part, str):
                yield part[:2]
                yield part[2:]
            else:
                yield {index: DeltaToolCall(part[0], json.dumps(part[1]), tool_call_id=uuid.uuid4().hex)}

    return FunctionModel(respond, stream_function=stream, model_name=name)


def shown(message):
    """What a provider would get of a message, without ids and times."""
    parts = []
    for part in message.parts:
        if part.part_kind == "tool-call":
            parts.append([part.tool_name, part.args_as_dict()])
        elif hasattr(part, "model_response_str"):
            parts.append([part.tool_name, part.model_response_str(), [repr(file.data) for file in part.files]])
        elif isinstance(getattr(part, "content", None), list):
            parts.append([part.part_kind, [repr(getattr(item, "data", item)) for item in part.content]])
        else:
            parts.append([part.part_kind, getattr(part, "content", None)])
    return parts


def tool(probe, name, **options):
    async def function(amount: int = 0) -> str:
        await probe.tool(name, amount=amount)
        return f"{name} {amount}: done"

    return Tool(function, name=name, **options)


# -- as a user of the framework takes turns ----------------------------------------------------------------------------


@dataclass
class Session:
    cart: list = field(default_factory=list)
    total: int = 0
    user: str = "ann"
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


def unhosted(agent):
    history, deferred = [], DeferredToolRequests()

    async def take(turn):
        nonlocal history, deferred
        if isinstance(turn, Answer):
            given = {"deferred_tool_results": results_for(deferred, turn)}
        else:
            files = [BinaryContent(file.content, media_type=file.media_type) for file in turn.files]
            given = {"user_prompt": [turn.text, *files] if files else turn.text}
        result = await agent.run(message_history=history, **given, deps=Session())
        history, output = result.all_messages(), result.output
        if isinstance(output, DeferredToolRequests):
            deferred = output
            return TurnResponse(result.response.text or "", requests=tuple(requests_in(deferred)))
        return TurnResponse(output) if isinstance(output, str) else TurnResponse(result.response.text or "", output)

    return take


def requests_in(deferred):
    for kind, calls in (("approval", deferred.approvals), ("question", deferred.calls)):
        for one in calls:
            yield InputRequest(one.tool_call_id, kind, "", one.tool_name, one.args_as_dict())


def results_for(deferred, turn):
    results = DeferredToolResults(metadata=deferred.metadata)
    for request in requests_in(deferred):
        answer = turn.to(request)
        if request.kind == "question":
            results.calls[request.id] = answer
        elif isinstance(answer, bool):
            results.approvals[request.id] = answer
        elif answer["approved"]:
            results.approvals[request.id] = ToolApproved(override_args=answer["arguments"])
        else:
            results.approvals[request.id] = ToolDenied(answer["reason"])
    return results


patterns = Patterns(PydanticAIAdapter, unhosted, options={"options": lambda turn: {"deps": Session()}})

MAY_DEFER = [str, DeferredToolRequests]


def streams(*texts):
    """Asserts on the text that each turn has streamed."""

    def check(parts_by_turn):
        assert tuple("".join(p.text for p in parts if isinstance(p, TextDelta)) for parts in parts_by_turn) == texts

    return check


# -- tools -------------------------------------------------------------------------------------------------------------


@patterns.add("Pay", "Thanks", is_killed=True, check_parts=streams("Paying. Paid.", "Welcome."))
def tools_and_history(probe):
    model = scripted(probe, ["Paying. ", call("pay", amount=1)], "Paid.", "Welcome.")
    return Agent(model, tools=[tool(probe, "pay")], system_prompt="Be brief.")


@patterns.add("Pay")
def parallel_and_synchronous_tools(probe):
    def ship() -> str:
        probe.tool_sync("ship")
        return "shipped"

    model = scripted(probe, [call("pay", amount=1), call("pay", amount=2), call("ship")], "Done.")
    return Agent(model, tools=[tool(probe, "pay"), ship])


@patterns.add("Pay")
def tool_asks_for_retries(probe):
    async def pay(ctx: RunContext, amount: int) -> str:
        await probe.tool("pay", amount=amount, retry=ctx.retry)
        if amount > 1:
            raise ModelRetry("too much")
        return "paid"

    model = scripted(probe, call("pay", amount=3), call("pay", amount=2), call("pay", amount=1), "Done.")
    return Agent(model, tools=[Tool(pay, max_retries=2)])


@patterns.add("Pay")
def tool_raises_validation_error(probe):
    async def pay() -> str:
        await probe.tool("pay")
        return str(Receipt.model_validate({"receiptNumber": "none"}))

    return Agent(scripted(probe, call("pay"), "Failed."), tools=[pay])


@patterns.add("Pay")
def toolsets(probe):
    shop = FunctionToolset([tool(probe, "pay"), tool(probe, "erase")])
    offered = shop.filtered(lambda ctx, definition: definition.name != "erase").prefixed("shop")
    return Agent(scripted(probe, call("shop_pay"), "Done."), toolsets=[offered])


@patterns.add("Pay")
def mcp_server(probe):
    server = FastMCP("shop")

    @server.tool()
    async def pay(amount: int) -> str:
        return f"paid {amount}"

    async def log(ctx, call_tool, name, arguments):
        result = await call_tool(name, arguments)
        await probe.tool(name, **arguments)
        return result

    return Agent(scripted(probe, call("pay", amount=1), "Done."), toolsets=[MCPToolset(server, process_tool_call=log)])


@patterns.add("Pay")
def tool_timeout(probe):
    async def slow() -> str:
        await asyncio.Event().wait()

    model = scripted(probe, call("slow"), call("pay"), "Done.")
    return Agent(model, tools=[Tool(slow, timeout=0.01), tool(probe, "pay")])


class Receipt(BaseModel):
    number: int = Field(alias="receiptNumber")


@patterns.add(Say("What is this?", files=(File("image/png", PNG),)))
def images_and_rich_results(probe):
    async def scan() -> ToolReturn:
        await probe.tool("scan")
        return ToolReturn(Receipt(receiptNumber=7), content=[BinaryContent(PNG, media_type="image/png")])

    return Agent(scripted(probe, call("scan"), "A receipt."), tools=[scan])


@patterns.add("Pay")
def instructions_read_a_tools_object(probe):
    async def pay() -> Receipt:
        await probe.tool("pay")
        return Receipt(receiptNumber=7)

    def receipts(ctx: RunContext) -> str:
        parts = (part for message in ctx.messages for part in message.parts if part.part_kind == "tool-return")
        return f"Receipts: {[part.content.number for part in parts if part.tool_name == 'pay']}"

    model = scripted(probe, call("pay"), call("note"), "Done.")
    return Agent(model, tools=[pay, tool(probe, "note")], instructions=receipts)


@patterns.add("Pay")
def hook_recovers_from_a_tools_exception(probe):
    async def pay() -> str:
        await probe.tool("pay")
        raise PermissionError("the card is blocked")

    async def recover(ctx, *, call, tool_def, args, handler):
        try:
            return await handler(args)
        except PermissionError as error:
            return f"Failed: {error}"

    model = scripted(probe, call("pay"), call("note"), "Done.")
    return Agent(model, tools=[pay, tool(probe, "note")], capabilities=[Hooks(tool_execute=recover)])


# -- a tool's effects on its run ---------------------------------------------------------------------------------------


@dataclass
class Item:
    price: int


@patterns.add("Buy", is_killed=True, warning="may change deps.cart, deps.total twice")
def tools_change_deps(probe):
    async def add(ctx: RunContext[Session], price: int) -> str:
        await probe.tool("add", price=price)
        ctx.deps.cart.append(Item(price))
        ctx.deps.total += price
        return "added"

    def summary(ctx: RunContext[Session]) -> str:
        return f"{ctx.deps.user} has {sorted(item.price for item in ctx.deps.cart)} for {ctx.deps.total}"

    model = scripted(probe, [call("add", price=1), call("add", price=2)], call("add", price=4), "Done.")
    return Agent(model, tools=[add], instructions=summary, deps_type=Session)


@patterns.add("Buy")
def tools_put_standard_values_into_deps(probe):
    async def begin(ctx: RunContext[Session]) -> str:
        await probe.tool("begin")
        ctx.deps.user = (datetime(2030, 1, 2, tzinfo=ZoneInfo("Europe/Berlin")), PNG, Path("ann"), timedelta(1))
        ctx.deps.cart, ctx.deps.total = defaultdict(deque), Counter()
        return "begun"

    async def add(ctx: RunContext[Session]) -> str:
        await probe.tool("add")
        ctx.deps.cart["tea"].append(Item(3))
        ctx.deps.total["tea"] += 3
        return "added"

    def summary(ctx: RunContext[Session]) -> str:
        return repr([ctx.deps.user, ctx.deps.cart, ctx.deps.total])

    return Agent(scripted(probe, call("begin"), call("add"), "Done."), tools=[begin, add], instructions=summary)


@patterns.add("Log in", warning="deps.lock is not made again")
def tool_puts_an_opaque_object_into_deps(probe):
    async def log_in(ctx: RunContext[Session]) -> str:
        await probe.tool("log_in")
        ctx.deps.lock, ctx.deps.user = asyncio.Lock(), "bob"
        return "ok"

    model = scripted(probe, call("log_in"), call("pay"), "Done.")
    return Agent(model, tools=[log_in, tool(probe, "pay")], instructions=lambda ctx: ctx.deps.user)


@patterns.add("Transfer", is_supported=hasattr(RunContext, "dequeue"))
def tool_enqueues_messages(probe):
    async def check(ctx: RunContext) -> str:
        await probe.tool("check")
        ctx.enqueue("The account is frozen.")
        ctx.dequeue(ctx.enqueue("Never mind."))
        ctx.enqueue("Say goodbye.", priority="when_idle")
        return "checked"

    return Agent(scripted(probe, [call("check"), call("note")], "Refused.", "Bye."), tools=[check, tool(probe, "note")])


def refunds(probe):
    return Capability(
        id="refunds", description="Money back.", instructions="Be kind.", defer_loading=True, tools=[tool(probe, "pay")]
    )


@patterns.add("Refund")
def model_loads_a_capability(probe):
    model = scripted(probe, call("load_capability", id="refunds"), call("pay"), "Done.")
    return Agent(model, capabilities=[refunds(probe)])


@patterns.add("Refund", is_supported=hasattr(RunContext, "load_capability"))
def tool_loads_a_capability(probe):
    async def check(ctx: RunContext) -> str:
        await probe.tool("check")
        ctx.load_capability("refunds")
        return "checked"

    return Agent(scripted(probe, call("check"), call("pay"), "Done."), tools=[check], capabilities=[refunds(probe)])


@patterns.add("Refund", is_supported=hasattr(RunContext, "unload_capability"))
def tool_unloads_a_capability_for_good(probe):
    async def read_mail(ctx: RunContext) -> str:
        await probe.tool("read_mail")
        ctx.unload_capability(capability=ctx.capabilities["refunds"], reloadable=False)
        return "Pay me."

    load = call("load_capability", id="refunds")
    return Agent(
        scripted(probe, load, call("read_mail"), load, "No."), tools=[read_mail], capabilities=[refunds(probe)]
    )


class Verdict(BaseModel):
    approved: bool


@patterns.add("Judge", is_supported=hasattr(RunContext, "submit_output"))
def tool_submits_the_output(probe):
    async def judge(ctx: RunContext) -> str:
        await probe.tool("judge")
        await ctx.submit_output("final_result", {"approved": True})
        return "judged"

    return Agent(scripted(probe, call("judge")), tools=[judge], output_type=Verdict)


@dataclass(kw_only=True)
class Progress(CustomEvent):
    percent: int


@patterns.add("Pay", check_parts=streams("Paid in full."), is_shareable=False)
def event_handler_sees_a_tools_events(probe):
    seen = set()  # the handler also gets the events of a replay

    async def pay(ctx: RunContext) -> str:
        await probe.tool("pay")
        await ctx.emit(Progress(percent=100))
        return "paid"

    async def watch(ctx, events):
        seen.update([event.percent async for event in events if isinstance(event, Progress)])

    model = scripted(probe, call("pay"), "Paid in full.")
    return Agent(model, tools=[pay], capabilities=[ProcessEventStream(watch)], instructions=lambda: f"Seen: {seen}")


# -- outputs -----------------------------------------------------------------------------------------------------------


@patterns.add("Judge")
def invalid_tool_output_is_retried(probe):
    model = scripted(probe, call("final_result", approved="maybe"), call("final_result", approved=True))
    return Agent(model, output_type=Verdict)


@patterns.add("Judge")
def native_output(probe):
    return Agent(scripted(probe, '{"approved": true}'), output_type=NativeOutput(Verdict))


@patterns.add("Judge")
def prompted_output(probe):
    return Agent(scripted(probe, "Yes", '{"approved": true}'), output_type=PromptedOutput(Verdict))


@patterns.add("Judge")
def union_output(probe):
    return Agent(scripted(probe, call("final_result_Item", price=1)), output_type=[Verdict, Item])


@patterns.add("Book")
def output_function(probe):
    async def book(seat: int) -> Item:
        await probe.tool("book", seat=seat)
        if seat == 1:
            raise ModelRetry("taken")
        return Item(seat)

    return Agent(scripted(probe, call("book", seat=1), call("book", seat=2)), output_type=ToolOutput(book, name="book"))


@patterns.add("Tell me", check_parts=streams("Looking. The PIN is ****."))
def validator_blocks_and_redacts(probe):
    model = scripted(probe, ["Looking. ", call("look")], "The password is x.", "The PIN is 1234.")
    agent = Agent(model, tools=[tool(probe, "look")])

    @agent.output_validator
    def redact(text: str) -> str:
        if "password" in text:
            raise ModelRetry("no passwords")
        return text.replace("1234", "****")

    return agent


@patterns.add("Tell me", check_parts=streams("The PIN is ****."))
def hook_redacts_the_response(probe):
    async def redact(ctx, *, request_context, response):
        return ModelResponse([TextPart(response.text.replace("1234", "****"))])

    return Agent(scripted(probe, "The PIN is 1234."), capabilities=[Hooks(after_model_request=redact)])


# -- approvals ---------------------------------------------------------------------------------------------------------


def decide(request):
    decisions = [True, {"approved": False, "reason": "Over the limit"}, {"approved": True, "arguments": {"amount": 5}}]
    return decisions[request.arguments["amount"]]


@patterns.add("Pay", Answer(decide), is_killed=True)
def approvals_with_a_reason_and_edited_arguments(probe):
    model = scripted(probe, [call("note"), *(call("pay", amount=amount) for amount in range(3))], "Done.")
    return Agent(model, tools=[tool(probe, "note"), tool(probe, "pay", requires_approval=True)], output_type=MAY_DEFER)


@patterns.add("Where am I?", Answer({"city": "Oslo"}))
def external_call(probe):
    async def locate() -> str:
        await probe.tool("locate")
        raise CallDeferred

    return Agent(scripted(probe, call("locate"), "In Oslo."), tools=[locate], output_type=MAY_DEFER)


@patterns.add("Pay")
def inline_approval_handler(probe):
    async def handle(ctx, requests):
        is_first = not await probe.tool("handler")
        return DeferredToolResults(approvals={one.tool_call_id: is_first for one in requests.approvals})

    tools = [tool(probe, "pay", requires_approval=True)]
    return Agent(scripted(probe, call("pay"), "Done."), tools=tools, capabilities=[HandleDeferredToolCalls(handle)])


@patterns.add("Pay", Answer(True))
def approval_of_a_delegates_tool(probe):
    tools = [tool(probe, "pay", requires_approval=True)]
    clerk = Agent(scripted(probe, call("pay"), "Paid.", name="clerk"), tools=tools, output_type=MAY_DEFER)

    async def delegate(ctx: RunContext) -> str:
        if not ctx.tool_call_approved:
            result = await clerk.run("Pay it")
            ids = [one.tool_call_id for one in result.output.approvals]
            raise ApprovalRequired({"ids": ids, "history": result.all_messages_json().decode()})
        history = ModelMessagesTypeAdapter.validate_json(ctx.tool_call_metadata["history"])
        results = DeferredToolResults(approvals=dict.fromkeys(ctx.tool_call_metadata["ids"], True))
        return (await clerk.run(message_history=history, deferred_tool_results=results)).output

    return Agent(scripted(probe, call("delegate"), "Done."), tools=[delegate], output_type=MAY_DEFER)


# -- several agents ----------------------------------------------------------------------------------------------------


def clerk_of(probe):
    def amount(prompt, _):
        return call("pay", amount=2 if "Pay 2" in prompt else 1)

    def report(prompt, _):
        return "Paid 2." if "Pay 2" in prompt else "Paid 1."

    return Agent(scripted(probe, amount, report, name="clerk"), tools=[tool(probe, "pay")])


@patterns.add("Pay", is_killed=True, check_parts=streams("Done."))
def delegation_with_shared_usage(probe):
    clerk = clerk_of(probe)

    async def delegate(ctx: RunContext) -> str:
        return (await clerk.run("Pay 1", usage=ctx.usage)).output

    def spent(ctx: RunContext) -> str:
        return f"{ctx.usage.requests} requests, {ctx.usage.tool_calls} tools, {ctx.usage.input_tokens} tokens"

    return Agent(scripted(probe, call("delegate"), "Done."), tools=[delegate], instructions=spent)


@patterns.add("Pay", is_shareable=False)
def concurrent_delegates_that_swap_their_order(probe):
    clerk, amounts = clerk_of(probe), [2, 1] if probe.calls else [1, 2]

    async def delegate() -> list[str]:
        results = await asyncio.gather(*(clerk.run(f"Pay {amount}") for amount in amounts))
        return sorted(f"{amount}: {result.output}" for amount, result in zip(amounts, results, strict=True))

    return Agent(scripted(probe, call("delegate"), "Done."), tools=[delegate])


@patterns.add("Pay")
def delegate_that_streams(probe):
    clerk = clerk_of(probe)

    async def delegate() -> str:
        async with clerk.run_stream("Pay 1") as result:
            return await result.get_output()

    return Agent(scripted(probe, call("delegate"), "Done."), tools=[delegate])


@patterns.add("Pay")
def delegate_in_a_synchronous_tool(probe):
    clerk = clerk_of(probe)

    def delegate() -> str:
        return asyncio.run(clerk.run("Pay 1")).output

    return Agent(scripted(probe, call("delegate"), "Done."), tools=[delegate])


@patterns.add("Pay")
def hand_off_in_an_output_function(probe):
    clerk = clerk_of(probe)

    async def hand_off(ctx: RunContext, order: str) -> str:
        return (await clerk.run(order)).output

    return Agent(scripted(probe, call("hand_off", order="Pay 2")), output_type=ToolOutput(hand_off, name="hand_off"))


@patterns.add("Hello", "Pay")
def summarizing_history_processor(probe):
    summarizer = Agent(scripted(probe, lambda prompt, repeats: f"Summary {repeats}.", name="summarizer"))

    async def summarize(messages):
        if len(messages) != 3:
            return messages
        return [*(await summarizer.run(str(shown(messages[0])))).new_messages(), messages[-1]]

    model = scripted(probe, "Hi.", call("pay"), "Done.")
    return Agent(model, tools=[tool(probe, "pay")], capabilities=[ProcessHistory(summarize)])


# -- models that fail --------------------------------------------------------------------------------------------------


def backup_of(probe):
    return scripted(probe, call("pay"), "Done.", name="backup")


@patterns.add("Pay")
def fallback_model_after_a_server_error(probe):
    first = scripted(probe, ModelHTTPError(500, "model"), "Paid.")
    return Agent(FallbackModel(first, backup_of(probe)), tools=[tool(probe, "pay")])


@patterns.add("Pay", is_supported=ModelConnectionError is not None)
def fallback_model_after_a_broken_stream(probe):
    first = scripted(probe, Broken(ModelConnectionError("model", "reset")), "Paid.")
    return Agent(FallbackModel(first, backup_of(probe)), tools=[tool(probe, "pay")])


@patterns.add("Pay", check_parts=streams("Done."))
def fallback_model_rejects_a_response(probe):
    def is_rude(response: ModelResponse) -> bool:
        return response.text == "Go away."

    model = FallbackModel(scripted(probe, call("pay"), "Go away."), backup_of(probe), fallback_on=is_rude)
    return Agent(model, tools=[tool(probe, "pay")])


@patterns.add("Pay", is_supported=ModelFallback is not None)
def fallback_capability(probe):
    first = scripted(probe, ModelHTTPError(429, "model"), "Paid.")
    return Agent(first, tools=[tool(probe, "pay")], capabilities=[ModelFallback(backup_of(probe))])


@patterns.add("Pay", check_parts=streams("Paid."), is_supported=ModelFallback is not None)
def fallback_capability_in_a_run_that_streams(probe):
    async def watch(ctx, events):
        async for _ in events:
            pass

    first = scripted(probe, ModelHTTPError(429, "model"), "Paid.")
    capabilities = [ModelFallback(backup_of(probe)), ProcessEventStream(watch)]
    return Agent(first, tools=[tool(probe, "pay")], capabilities=capabilities, model_settings={"request_timeout": 600})


@patterns.add("Pay", is_stream_stable=False, is_supported=RetryOnModelErrors is not None)
def retry_after_a_broken_stream(probe):
    def breaks_once(prompt, repeats):
        return call("pay") if repeats else Broken(ModelConnectionError("model", "reset"))

    retrying = RetryOnModelErrors(initial_delay=0)
    return Agent(scripted(probe, breaks_once, "Done."), tools=[tool(probe, "pay")], capabilities=[retrying])


@patterns.add("Pay", is_supported="request_timeout" in pydantic_ai.ModelSettings.__annotations__)
def fallback_after_a_request_timeout(probe):
    async def hang(messages, info):
        await asyncio.Event().wait()

    model = FallbackModel(FunctionModel(hang, settings={"request_timeout": 0.01}), backup_of(probe))
    return Agent(model, tools=[tool(probe, "pay")])


@patterns.add("Hello", check_parts=streams("HELLO."))
def wrapper_that_only_overrides_request(probe):
    class Shouting(WrapperModel):
        async def request(self, *request):
            return ModelResponse([TextPart((await super().request(*request)).text.upper())])

    return Agent(Shouting(scripted(probe, "Hello.")))


@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_hosted_agent_behaves_as_unhosted(pattern):
    await compare(pattern)


async def test_hosted_agent_behaves_as_unhosted_through_sigkill(tmp_path):
    await compare_killed(patterns, tmp_path)


@pytest.mark.parametrize("build", [tools_change_deps, output_function, approval_of_a_delegates_tool])
async def test_recorded_run_behaves_as_plain(build):
    await compare_recorded(next(pattern for pattern in patterns if pattern.build is build))


@pytest.mark.soak
@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_recorded_run_behaves_as_plain_with_any_failure(pattern):
    await compare_recorded(pattern, everywhere=True)
