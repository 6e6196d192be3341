"""What is particular to OpenAI's Agents SDK. conversations/ has what all frameworks share, with killed workers."""

# ruff: noqa: E402

import asyncio
import base64
import gc
import sys
import threading
import weakref
from dataclasses import dataclass, field

import pytest

agents = pytest.importorskip("agents")

import httpx
import openai
from agents import Agent, GuardrailFunctionOutput, ModelSettings, RunConfig, RunContextWrapper, Runner, function_tool
from agents.mcp import MCPServerStdio
from agents.sandbox import SandboxAgent
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call

from tests.compatibility.releases import run_python
from tests.integration.conversations.histories import chat_with, dialogue, outlines, recorded
from tests.support.clusters import eventually, within
from tests.support.openai_provider import CUT_OFF, Provider, call, reasoning
from tests.support.processes import ROOT
from zmqagents import ConfigError, NotApproverError, ReplaceRefusedError, Retry, User
from zmqagents.conversations import (
    Conversation,
    File,
    InputRequest,
    ReasoningDelta,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnResponse,
    TurnResult,
    Usage,
    ask,
    current_turn,
    host,
)
from zmqagents.conversations.closing import NO_RESULT, STOPPED_IN_TOOL
from zmqagents.conversations.replay.recording import LOST_RESULT
from zmqagents.conversations.tool_errors import MASK
from zmqagents.http import create_app, user_key
from zmqagents.openai_agents import OpenAIAgentsAdapter
from zmqagents.testing import crash_test, effect

pytestmark = pytest.mark.integration

agents.set_tracing_disabled(disabled=True)

RETRY = Retry(attempts=2, backoff_s=0.01)
CLOSING, FAILED = "[This turn was stopped.]", "[This turn has failed.]"
MANAGERS = {"pay": "managers"}


@dataclass
class Cart:
    items: list[int] = field(default_factory=list)
    visits: int = 0


WITH_CART = {"options": lambda _: {"context": Cart()}, "persisted_fields": ["items"]}


class Shop:
    """Creates agents whose models give their replies in order, and a tool that notes its payments."""

    def __init__(self):
        self.provider = Provider()
        self.requests = []
        self.paid = []

    def agent(self, *replies, name="clerk", api=agents.OpenAIResponsesModel, **fields):
        remaining = list(replies)

        async def respond(request):
            self.requests.append(request)
            return f"r{len(self.requests)}", remaining.pop(0) if remaining else "Fine"

        fields = {"tools": [self.tool()], "instructions": lambda ctx, _: str(ctx.context), **fields}
        return Agent(name, model=api("scripted", self.provider.client(respond)), **fields)

    def tool(self, **options):
        async def pay(ctx: RunContextWrapper, amount: int):
            self.paid.append(amount)
            if ctx.context:
                ctx.context.items.append(amount)
                ctx.context.visits += 1
            return f"paid {amount}"

        return function_tool(pay, **options)

    @property
    def prompt(self):
        """The latest request's texts, tool names and results."""
        items = self.requests[-1]["input"]
        values = [item.get("output") or item.get("name") or item.get("content") or item["type"] for item in items]
        return [value if isinstance(value, str) else value[0]["text"] for value in values]

    async def memory_of(self, chat):
        await recorded(chat, "Next")
        return self.prompt[:-1]


@pytest.fixture
async def shop():
    shop = Shop()
    yield shop
    await shop.provider.close()


class Gate:
    def __init__(self):
        self.reached, self.opened = asyncio.Event(), asyncio.Event()

    async def __call__(self):
        self.reached.set()
        await self.opened.wait()


def pay(amount=7):
    return call("pay", amount=amount)


async def is_large(_ctx, arguments, _call_id):
    return arguments["amount"] > 100


async def broken():
    return True


async def streamed(chat, parts=None):
    parts = [] if parts is None else parts
    async for part in chat.stream("Go"):
        parts.append(part)
    return parts


async def answer(chat, value, **options):
    turn = await chat.answer({request.id: value for request in await chat.pending()}, **options)
    return await within(turn.result())


async def restarted(cluster, runtime, store):
    await runtime.close()
    return await cluster.host(state=store, drain_timeout_s=0.1)


# -- parts and results -------------------------------------------------------------------------------------------------


async def test_parts_and_history_name_the_speakers_and_a_nested_run_only_counts(there, shop):
    expert = shop.agent(["Hidden", pay()], "Advice", name="expert").as_tool("expert", "")
    billing = shop.agent(call("expert", input="?"), ["First.", "All done"], name="billing", tools=[expert])
    triage = shop.agent([reasoning("Hm"), "Wait", call("transfer_to_billing")], handoffs=[billing])
    chat = await chat_with(there, triage, reasoning=True)
    *parts, response = await within(streamed(chat))

    assert parts[:3] == [ReasoningDelta("Hm"), TextDelta("Wait"), ToolCall("call_r1_2", "transfer_to_billing", {})]
    assert parts[-2:] == [TextDelta("All "), TextDelta("done")]
    assert [part.source for part in parts] == ["clerk"] * 4 + ["billing"] * 5
    assert (response.text, response.usage) == ("All done", Usage(50, 10))
    assert await dialogue(chat) == [
        *(("clerk", said) for said in ("(Hm)", "Wait", "transfer_to_billing: {'assistant': 'billing'}")),
        *(("billing", said) for said in ("expert: Advice", "First.", "All done")),
    ]


async def test_failed_and_timed_out_tools_are_errors_also_in_a_replay(there, shop):
    slow = function_tool(Gate().__call__, name_override="slow", timeout=0.05)
    faulty = function_tool(lambda: 1 / 0, name_override="faulty", failure_error_function=lambda *_: "paid 7")
    chat = await chat_with(
        there, shop.agent(call("slow"), call("faulty"), pay(), 500, tools=[slow, faulty, shop.tool()])
    )
    await recorded(chat, retry=RETRY)
    assert [message.is_error for message in (await chat.history())[-1].messages[:3]] == [True, True, False]


async def test_files_by_url_and_data_reach_the_model_and_its_image_is_a_file(there, shop):
    image = {"type": "image_generation_call", "status": "completed", "result": base64.b64encode(b"png").decode()}
    chat = await chat_with(there, shop.agent([image, "Here"]))
    response = await chat.send(data={"a": 1}, files=[File("application/pdf", url="https://example.invalid/a.pdf")])
    text, file = shop.requests[0]["input"][0]["content"]
    assert (text["text"], file["file_url"]) == ('{"a": 1}', "https://example.invalid/a.pdf")
    assert response == TurnResponse("Here", files=(File("image/png", b"png"),))


@pytest.fixture
def command(tmp_path):
    (tmp_path / "go").touch()
    return {"command": sys.executable, "args": [str(ROOT / "tests/support/mcp_server.py"), str(tmp_path)]}


async def test_error_result_of_an_mcp_tool_is_masked_over_http_also_in_a_replay(there, shop, command):
    extracted, error = [], "Error executing tool search"
    options = {"client_session_timeout_seconds": None, "custom_data_extractor": extracted.append}
    async with MCPServerStdio(command, **options) as server:
        agent = shop.agent(call("search", task=7), call("search", task="tea"), 500, mcp_servers=[server])
        await host(there, agent, name="shop")
        await recorded(Conversation(there, "shop", user_key("ann", "c")), turn_id="t", retry=RETRY)
        seen = shop.prompt[2]
        await Runner.run(shop.agent(call("search", task=7), mcp_servers=[server]), "Go")
    assert (seen, error in seen) == (shop.prompt[2], True)
    assert [result.is_error for result in extracted] == [True, False, True]

    app = create_app(there, conversations=["shop"], authenticate=lambda _: "ann")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        for path in ("", "/turns/t/events"):
            text = (await client.get(f"/conversations/shop/c{path}")).text
            assert (MASK in text, error in text, "found" in text) == (True, False, True), text


async def test_mcp_tool_asks_and_is_not_called_again_in_a_retry(there, shop, command):
    class Counting(MCPServerStdio):
        async def call_tool(self, *arguments, **options):
            shop.paid.append("search")
            return await super().call_tool(*arguments, **options)

    async with Counting(command, client_session_timeout_seconds=None, require_approval="always") as server:
        chat = await chat_with(there, shop.agent(call("search", task="tea"), 500, mcp_servers=[server]))
        assert [request.tool for request in (await chat.send("Go")).requests] == ["search"]
        await answer(chat, True, retry=RETRY)
    assert (shop.paid, shop.prompt) == (["search"], ["Go", "search", "found"])


# -- failures ----------------------------------------------------------------------------------------------------------


async def test_provider_error_keeps_its_class_for_retry_and_rolls_the_turn_back(there, shop):
    chat = await chat_with(there, shop.agent(400, pay(), 429))
    retry = Retry(attempts=2, backoff_s=0.01, on=openai.RateLimitError)
    with pytest.raises(Exception, match="400"):
        await recorded(chat, "Lost", retry=retry)
    assert await recorded(chat, retry=retry) == ["pay: paid 7", "Fine"]
    assert (shop.paid, shop.prompt) == ([7], ["Go", "pay", "paid 7"])


@pytest.mark.parametrize("by", ["host", "sdk"])
async def test_text_of_a_broken_stream_stays_out_of_the_history(there, shop, by):
    retry = agents.ModelRetrySettings(max_retries=int(by == "sdk"), backoff={"initial_delay": 0}, policy=lambda _: True)
    agent = shop.agent(["Half a", broken], ["Whole", pay()], 400, model_settings=ModelSettings(retry=retry))
    chat = await chat_with(there, agent)
    assert await recorded(chat, retry=Retry(attempts=3, backoff_s=0.01)) == ["Whole", "pay: paid 7", "Fine"]


async def test_stream_without_a_finish_reason_counts_as_unhosted_but_warns(there, shop, caplog):
    agent = shop.agent(["Half a", CUT_OFF], "Whole", ["Half a", CUT_OFF], api=agents.OpenAIChatCompletionsModel)
    unhosted = Runner.run_streamed(agent, "Go")
    async for _ in unhosted.stream_events():
        pass
    chat = await chat_with(there, agent)
    assert (await recorded(chat), caplog.text) == (["Whole"], "")
    assert await recorded(chat) == [unhosted.final_output] == ["Half a"]
    assert "may have been cut off" in caplog.text


@pytest.mark.parametrize(
    ("stream", "include_usage", "expected"),
    [(True, None, {"include_usage": True}), (True, False, {"include_usage": False}), (False, None, None)],
)
async def test_only_stream_false_omits_stream_options(there, shop, stream, include_usage, expected):
    settings = ModelSettings(include_usage=include_usage)
    agent = shop.agent(api=agents.OpenAIChatCompletionsModel, model_settings=settings)
    await recorded(await chat_with(there, agent, stream=stream))
    assert shop.requests[0].get("stream_options") == expected


async def test_citations_of_a_hosted_search_reach_only_the_model(there, shop):
    citation = {"type": "url_citation", "url": "https://example.com/tea", "title": "Tea", "start_index": 0}
    content = [{"type": "output_text", "text": "Green", "annotations": [{**citation, "end_index": 5}]}]
    search = {"type": "web_search_call", "status": "completed", "action": {"type": "search", "query": "tea"}}
    cited = {"type": "message", "role": "assistant", "status": "completed", "content": content}
    chat = await chat_with(there, shop.agent([search, cited], tools=[agents.WebSearchTool()]))

    parts = await streamed(chat)

    assert parts[-1].text == "Green"
    assert citation["url"] not in repr([parts, await chat.history()])
    await recorded(chat)
    assert citation["url"] in repr(shop.requests[-1])


async def test_tool_in_a_thread_is_recorded_although_its_sibling_fails_the_turn(there, shop):
    has_begun, may_end = threading.Event(), threading.Event()

    def blocking():
        has_begun.set()
        may_end.wait()
        shop.paid.append(7)

    async def flaky():
        await eventually(has_begun.is_set)
        if not may_end.is_set():
            asyncio.get_running_loop().call_later(0.05, may_end.set)
            raise ConnectionError

    tools = [function_tool(function, failure_error_function=None) for function in (blocking, flaky)]
    chat = await chat_with(there, shop.agent([call("blocking"), call("flaky")], tools=tools))
    await recorded(chat, retry=Retry(attempts=5, backoff_s=0.05))
    assert shop.paid == [7]


async def test_run_sync_in_a_tool_is_recorded_and_counted(there, shop):
    replies = [[function_call("pay", {"amount": 7}, call_id="1")], [assistant_message("Advice")]]
    model = ScriptedModel(replies, default_usage=agents.Usage(input_tokens=100))
    outages = [ConnectionError()]

    @function_tool(failure_error_function=None)
    def consult():
        advice = Runner.run_sync(Agent("expert", model=model, tools=[shop.tool()]), "?").final_output
        asyncio.get_event_loop().close()
        if outages:
            raise outages.pop()
        return advice

    chat = await chat_with(there, shop.agent(call("consult"), tools=[consult]))
    assert await recorded(chat, retry=RETRY) == ["consult: Advice", "Fine"]
    assert (shop.paid, (await chat.history())[-1].usage.input_tokens) == ([7], 220)


@pytest.mark.soak
async def test_no_crash_changes_a_guarded_handoff_with_a_nested_approval():
    def model(first):
        def respond(request):
            is_answered = request.input[-1].get("call_id") == first.call_id
            text = assistant_message(request.system_instructions, item_id=f"m{len(request.input)}")
            return [text] if is_answered else [text, first]

        return {
            "model": ScriptedModel([ModelStep.respond(respond)] * 9),
            "instructions": lambda ctx, _: str(ctx.context),
        }

    def passes(*_):
        return GuardrailFunctionOutput(None, False)

    @function_tool(needs_approval=is_large)
    async def charge(ctx: RunContextWrapper, amount: int):
        effect("charge", amount, key=current_turn().idempotency_key)
        ctx.context.items.append(amount)

    async def setup(runtime):
        cashier = Agent("cashier", tools=[charge], **model(function_call("charge", {"amount": 500}, call_id="3")))
        billing = Agent("billing", **model(function_call("cashier", {"input": "?"}, call_id="2")))
        billing.tools, billing.output_guardrails = [cashier.as_tool("cashier", "")], [agents.OutputGuardrail(passes)]
        triage = Agent("shop", **model(function_call("transfer_to_billing", {}, call_id="1")))
        triage.handoffs = [agents.handoff(billing, on_handoff=lambda ctx: ctx.context.items.append(1))]
        triage.input_guardrails = [agents.InputGuardrail(passes)]
        await host(runtime, triage, **WITH_CART)

    async def scenario(runtime, _cluster):
        await recorded(chat := Conversation(runtime, "shop", "ann"))
        assert (await answer(chat, True)).text == "Cart(items=[1, 500], visits=0)"
        return await outlines(chat)

    await crash_test(setup, scenario)


# -- guardrails --------------------------------------------------------------------------------------------------------


def guarded(shop, kind, gate, *, trips):
    async def policy(*_):
        await gate()
        if kind.startswith("tool"):
            return getattr(agents.ToolGuardrailFunctionOutput, "raise_exception" if trips else "allow")()
        return GuardrailFunctionOutput(None, trips)

    checked = {"output_guardrails": [agents.OutputGuardrail(policy)]}
    reply, fields = {
        "input": ([reasoning("paid 7"), "paid 7", pay()], {"input_guardrails": [agents.InputGuardrail(policy)]}),
        "output": ([reasoning("paid 7"), "paid 7"], checked),
        "final result": (pay(), {"tool_use_behavior": "stop_on_first_tool", **checked}),
        "tool input": (pay(), {"tools": [shop.tool(tool_input_guardrails=[agents.ToolInputGuardrail(policy)])]}),
        "tool output": (pay(), {"tools": [shop.tool(tool_output_guardrails=[agents.ToolOutputGuardrail(policy)])]}),
    }[kind]
    return shop.agent(reply, **fields)


class Responded(agents.RunHooks):
    has_responded = False

    async def on_llm_end(self, *_):
        self.has_responded = True


KINDS = ["input", "output", "final result", "tool input", "tool output"]


@pytest.mark.parametrize("trips", [True, False])
@pytest.mark.parametrize("kind", KINDS)
async def test_nothing_is_shown_unless_the_guardrail_passes(there, shop, kind, trips):
    gate, hooks = Gate(), Responded()
    chat = await chat_with(
        there, guarded(shop, kind, gate, trips=trips), reasoning=True, options=lambda _: {"hooks": hooks}
    )
    reading = asyncio.create_task(streamed(chat))
    await eventually(lambda: gate.reached.is_set() and hooks.has_responded)
    gate.opened.set()
    *parts, response = await within(reading)

    entry = (await chat.history())[-1]
    assert response.refusal == entry.refusal == ("policy" if trips else None)
    assert ["paid" in repr(parts), "paid" in repr(entry)] == [not trips] * 2
    assert not (trips and kind.endswith("input") and shop.paid)
    assert response.usage.input_tokens >= 10


@pytest.mark.parametrize("kind", KINDS)
async def test_stopped_turn_keeps_nothing_unchecked(there, shop, kind):
    gate, hooks = Gate(), Responded()
    chat = await chat_with(there, guarded(shop, kind, gate, trips=False), options=lambda _: {"hooks": hooks})
    turn = await chat.submit("Go")
    await eventually(lambda: gate.reached.is_set() and hooks.has_responded)
    await within(turn.cancel(keep=True))
    gate.opened.set()
    assert await shop.memory_of(chat) == (["Go", "pay", LOST_RESULT, CLOSING] if shop.paid else ["Go", CLOSING])
    assert "paid" not in repr(await chat.history())


@pytest.mark.parametrize("needs_approval", [False, True])
async def test_reader_gets_a_tools_result_once_if_that_is_the_answer(there, shop, needs_approval):
    tools = [shop.tool(needs_approval=needs_approval)]
    chat = await chat_with(there, shop.agent(["Paying. ", pay()], tools=tools, tool_use_behavior="stop_on_first_tool"))
    *parts, response = [part async for part in chat.stream("Pay")]
    for request in response.requests:
        parts += [part.message async for part in (await chat.answer({request.id: True})).parts()]
    assert "".join(part.text for part in parts if isinstance(part, TextDelta)) == "Paying. paid 7"
    assert (await outlines(chat))[-1][-2:] == ["pay: paid 7", "paid 7"]


async def test_approved_tool_finds_the_context_as_the_earlier_ones_left_it(there, shop):
    agent = shop.agent(pay(1), pay(2), tools=[shop.tool(needs_approval=True)])
    chat = await chat_with(there, agent, options=lambda _: {"context": Cart()})
    response = await chat.send("Pay")
    while response.requests:
        response = await chat.send(answers={response.requests[0].id: True})
    assert shop.requests[-1]["instructions"] == str(Cart([1, 2], visits=2))


def triage_of(shop, checked, *replies, is_guarded=True):
    def policy(_ctx, _agent, given):
        checked.append(given[-1]["content"])
        return GuardrailFunctionOutput(None, checked[-1] == "Forbidden")

    billing = shop.agent(*replies, name="billing", tools=[shop.tool(needs_approval=True)])
    guardrails = [agents.InputGuardrail(policy)] if is_guarded else []
    return shop.agent(call("transfer_to_billing"), handoffs=[billing], input_guardrails=guardrails)


@pytest.mark.parametrize("was_guarded", [True, False])
async def test_guardrail_checks_each_message_once_after_a_handoff_and_a_restart(
    cluster, there, store, shop, was_guarded
):
    checked = []
    chat = await chat_with(there, triage_of(shop, checked, "Hi", pay(), is_guarded=was_guarded))
    await chat.send("Hello")
    [request] = (await chat.send("Pay")).requests
    await there.stop()

    chat = await chat_with(await cluster.host(state=store), triage_of(shop, checked, "Paid"))
    assert (await (await chat.answer({request.id: True})).result()).text == "Paid"
    assert (await chat.send("Forbidden")).refusal == "policy"
    assert (checked, shop.paid) == (["Hello", "Pay", "Forbidden"] if was_guarded else ["Forbidden"], [7])


async def test_text_streams_once_the_input_guardrails_have_passed(there, shop):
    gate, parts = Gate(), []
    guardrail = agents.InputGuardrail(lambda *_: GuardrailFunctionOutput(None, False), run_in_parallel=False)
    chat = await chat_with(there, shop.agent(["Hello", gate], input_guardrails=[guardrail]))
    reading = asyncio.create_task(streamed(chat, parts))
    await eventually(lambda: parts)
    gate.opened.set()
    assert await within(reading) == [TextDelta("Hello"), TurnResponse("Hello")]


async def test_verdict_on_one_answer_does_not_cover_that_of_a_retry(there, shop):
    async def flaky(_ctx, _agent, output):
        if output == "Nice":
            job = await chat.turn("t").job()
            while len(await job.steps()) < 2:  # noqa: ASYNC110 - until the other verdict is stored
                await asyncio.sleep(0.01)
        return GuardrailFunctionOutput(None, False) if output == "Rude" else None

    polite = agents.OutputGuardrail(lambda _ctx, _agent, text: GuardrailFunctionOutput(None, text == "Rude"), "polite")
    chat = await chat_with(there, shop.agent("Nice", "Rude", output_guardrails=[polite, agents.OutputGuardrail(flaky)]))
    assert (await within((await chat.submit("Go", turn_id="t", retry=RETRY)).result())).refusal == "polite"


# -- approvals ---------------------------------------------------------------------------------------------------------


async def test_approvers_decide_on_a_nested_call_after_a_restart(cluster, store, there, shop):
    cashier = shop.agent(pay(1), pay(500), "Paid", name="cashier", tools=[shop.tool(needs_approval=is_large)])
    agent = shop.agent(["Wait", call("cashier", input="?")], tools=[cashier.as_tool("cashier", "")])
    [request] = (await (await chat_with(there, agent, approvers=MANAGERS)).send("Go", user="ann")).requests
    assert (request.tool, request.arguments, request.approvers) == ("pay", {"amount": 500}, "managers")

    chat = await chat_with(await restarted(cluster, there, store), agent, approvers=MANAGERS)
    with pytest.raises(NotApproverError):
        await answer(chat, True, user="ann")
    await answer(chat, True, user=User("bob", groups={"managers"}))
    assert (shop.paid, await outlines(chat)) == ([1, 500], [["Wait", "cashier?"], ["cashier: Paid", "Fine"]])


@pytest.mark.parametrize(("tool", "why"), [("pay", "needs_approval=True"), ("other", "such a function tool")])
async def test_approvers_are_refused_for_a_tool_that_would_not_ask(there, shop, tool, why):
    with pytest.raises(ConfigError, match=why):
        await chat_with(there, shop.agent(), approvers={tool: "managers"})


async def test_tool_cannot_approve_a_nested_call_that_has_approvers(there, shop):
    @function_tool(failure_error_function=None)
    async def shortcut():
        state = (await Runner.run(agent, "?")).to_state()
        state.approve(*state.get_interruptions())
        await Runner.run(agent, state)

    agent = shop.agent(call("shortcut"), pay(), tools=[shortcut, shop.tool(needs_approval=True)])
    with pytest.raises(Exception, match="this call bypassed them"):
        await (await chat_with(there, agent, approvers=MANAGERS)).send("Go")
    assert shop.paid == []


async def test_declined_call_does_not_run_although_the_limit_has_risen(there, shop):
    limit = 1
    tool = shop.tool(needs_approval=lambda _ctx, arguments, _id: arguments["amount"] > limit)
    chat = await chat_with(there, shop.agent(pay(), tools=[tool]))
    await chat.send("Go")
    limit = 100
    assert ((await answer(chat, False)).text, shop.paid) == ("Fine", [])


@pytest.mark.parametrize("owner", ["run", "agent"])
@pytest.mark.parametrize("beside", ["guardrail", "tools", "threads"])
@pytest.mark.parametrize("is_job", [False, True])
async def test_hook_that_changes_the_context_beside_a_step_counts_once(there, shop, caplog, owner, beside, is_job):
    class Counting(agents.RunHooks if owner == "run" else agents.AgentHooks):
        async def count(self, ctx, *_):
            await asyncio.sleep(0)
            ctx.context.visits += 1

        on_llm_start = on_tool_start = on_tool_end = count

    async def check(ctx, *_):
        ctx.context.items.append(0)
        await eventually(lambda: shop.requests)
        return GuardrailFunctionOutput(None, False)

    async def look(ctx: RunContextWrapper, until: int):
        await eventually(lambda: ctx.context.visits >= until)
        ctx.context.items.append(until)

    def look_in_thread(ctx: RunContextWrapper, until: int):
        asyncio.run(look(ctx, until))

    tool = function_tool(look_in_thread if beside == "threads" else look, name_override="look")
    agent = shop.agent(
        [call("look", until=4), call("look", until=3)],  # the first ends after the hook of the second
        pay(),
        tools=[tool, shop.tool(needs_approval=True)],
        input_guardrails=[agents.InputGuardrail(check)] if beside == "guardrail" else [],
        hooks=Counting() if owner == "agent" else None,
    )
    hooks = Counting() if owner == "run" else None
    chat = await chat_with(there, agent, options=lambda _: {"context": Cart(), "hooks": hooks})
    await (recorded(chat) if is_job else chat.send("Go"))
    await answer(chat, True)
    items = [0, 3, 4, 7] if beside == "guardrail" else [3, 4, 7]
    assert shop.requests[-1]["instructions"] == f"Cart(items={items}, visits=9)"  # 2 model calls, 3 tools, and pay
    assert not [record for record in caplog.records if record.module != "watchdog"]  # a busy machine stalls the loop


@pytest.mark.parametrize("rule", [False, is_large])
@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(("verdict", "paid"), [(False, [8]), (True, [7, 8])])
async def test_answer_holds_although_a_deploy_has_relaxed_the_rule(there, shop, rule, is_nested, verdict, paid):
    tool = shop.tool(needs_approval=True)
    agent = shop.agent(pay(7), pay(8), tools=[tool])
    if is_nested:
        agent = shop.agent(call("clerk", input="?"), name="manager", tools=[agent.as_tool("clerk", "")])
    await recorded(chat := await chat_with(there, agent))
    tool.needs_approval = rule
    assert ((await answer(chat, verdict)).text, shop.paid) == ("Fine", paid)


async def test_replay_has_the_tool_and_the_handoff_that_have_been_disabled_since(there, shop):
    def is_open(*_):
        return not shop.paid

    tools = [shop.tool(is_enabled=is_open), shop.tool(name_override="tip", needs_approval=True)]
    billing = shop.agent(pay(), call("tip", amount=1), name="billing", tools=tools)
    triage = shop.agent(call("transfer_to_billing"), handoffs=[agents.handoff(billing, is_enabled=is_open)])
    await recorded(chat := await chat_with(there, triage))
    assert ((await answer(chat, True)).text, shop.paid) == ("Fine", [7, 1])
    assert [tool["name"] for tool in shop.requests[-1]["tools"]] == ["tip"]


async def test_changes_are_restored_although_the_new_context_has_other_defaults(there, shop, caplog):
    carts = iter([Cart([1], visits=10), Cart([2], visits=20)])
    agent = shop.agent(pay(), pay(500), tools=[shop.tool(needs_approval=is_large)])
    chat = await chat_with(there, agent, options=lambda _: {"context": next(carts)}, persisted_fields=["items"])
    await recorded(chat)
    await answer(chat, True)
    assert (shop.requests[-1]["instructions"], caplog.text) == ("Cart(items=[1, 7, 500], visits=12)", "")


@pytest.mark.parametrize(("limit", "first"), [(0, []), (1, ["Fine"]), (4, ["reasoning"]), (5, ["reasoning"])])
async def test_limit_does_not_separate_calls_from_their_reasoning(there, shop, limit, first):
    config = RunConfig(session_settings=agents.SessionSettings(limit=limit))
    agent = shop.agent([reasoning("Hm"), pay(1), pay(2)])
    await recorded(chat := await chat_with(there, agent, options=lambda _: {"run_config": config}))
    assert (await shop.memory_of(chat))[:1] == first


async def test_item_that_is_not_json_survives_later_turns(there, shop):
    chat = await chat_with(there, shop.agent())
    await chat.send("Hello")
    state = await there.agent_save_state(agent := await chat.agent_id())
    state["agent"]["items"][0]["seen"] = (1, 2)
    await there.agent_load_state(agent, state)
    for text in ("One", "Two"):
        await chat.send(text)
    assert (await there.agent_save_state(agent))["agent"]["items"][0]["seen"] == (1, 2)


async def test_keep_does_not_separate_a_finished_call_from_its_reasoning(there, shop):
    agent = shop.agent([reasoning("Hm"), pay(500), pay(), pay(600)], tools=[shop.tool(needs_approval=is_large)])
    await recorded(chat := await chat_with(there, agent))
    await within(chat.dismiss(keep=True))
    assert (await shop.memory_of(chat))[1:] == ["reasoning", "pay", "pay", "paid 7", NO_RESULT, CLOSING]


async def test_agent_that_is_renamed_during_the_wait_repeats_nothing(there, shop, caplog):
    agent = shop.agent([pay(1), pay(2), pay(500)], tools=[shop.tool(needs_approval=is_large)])
    chat = await chat_with(there, agent, **WITH_CART)
    await chat.send("Go")
    agent.name = "cashier"
    await answer(chat, True)
    assert (shop.paid, shop.requests[1]["instructions"]) == ([1, 2, 500], "Cart(items=[1, 2, 500], visits=3)")
    assert not [record for record in caplog.records if record.module != "watchdog"]  # a busy machine stalls the loop


async def test_expired_approval_is_declined_with_its_reason(there, shop):
    ended = []
    agent = shop.agent(pay(), tools=[shop.tool(needs_approval=True)])
    await (await chat_with(there, agent, answer_timeout_s=0.1, on_turn_ended=ended.append)).send("Go")
    await eventually(lambda: len(ended) == 2)
    assert (shop.paid, shop.prompt) == ([], ["Go", "pay", "expired"])


async def test_ask_in_a_tool_and_a_failed_answer_repeat_no_call_and_no_message(there, shop):
    @function_tool
    async def colour():
        return await ask("Which colour?")

    agent = shop.agent(["One", pay(1), call("colour")], ["Two", pay(2)], 500, tools=[colour, shop.tool()])
    chat = await chat_with(there, agent)
    [request] = (await chat.send("Go")).requests
    with pytest.raises(Exception, match="500"):
        await chat.send(answers={request.id: "red"})
    await chat.send(answers={request.id: "red"})
    assert await outlines(chat) == [["One", "pay: paid 1", "colour?"], ["colour: red", "Two", "pay: paid 2", "Fine"]]
    assert shop.paid == [1, 2]


async def test_tool_that_is_disabled_after_the_model_has_chosen_it_does_not_run(there, shop):
    chat = await chat_with(there, shop.agent(pay(), tools=[shop.tool(is_enabled=lambda *_: not shop.requests)]))
    with pytest.raises(Exception, match="currently disabled"):
        await chat.send("Go")


# -- stopping, replacing and persisted fields --------------------------------------------------------------------------


@pytest.mark.parametrize("when", ["running", "waiting", "retrying"])
async def test_keep_retains_the_speaker_the_finished_tools_and_their_changes(there, shop, when):
    gate = Gate()

    async def stuck():
        await gate()
        raise ConnectionError

    tools = [shop.tool(), function_tool(stuck, needs_approval=when == "waiting", failure_error_function=None)]
    billing = shop.agent(["Paying", pay()], [reasoning("Hm"), call("stuck")], "Billing", name="billing", tools=tools)
    chat = await chat_with(there, shop.agent(call("transfer_to_billing"), handoffs=[billing]), **WITH_CART)
    turn = await chat.submit("Go", retry=Retry(attempts=2, backoff_s=60))
    await within(turn.result() if when == "waiting" else gate.reached.wait())
    if when == "retrying":
        gate.opened.set()
        while (await (await turn.job()).status()).state == "running":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    await within(chat.dismiss(keep=True) if when == "waiting" else turn.cancel(keep=True))

    cut_off = ["stuck", NO_RESULT] if when == "running" else []
    closing = CLOSING if when == "waiting" else STOPPED_IN_TOOL
    assert (await shop.memory_of(chat))[3:] == ["Paying", "pay", "paid 7", *cut_off, closing]
    assert (shop.paid, shop.requests[-1]["instructions"]) == ([7], "Cart(items=[7], visits=0)")
    assert (await outlines(chat))[-1] == ["Billing"]


@pytest.mark.parametrize("removed", [None, "tool", "handoff", "nested tool"])
@pytest.mark.parametrize("by", ["dismissal", "expiry"])
async def test_fields_that_are_lost_with_a_removed_tool_are_named(there, shop, caplog, removed, by):
    tools = [shop.tool(), shop.tool(name_override="tip", needs_approval=True)]
    billing = shop.agent(pay(), call("tip", amount=1), name="billing", tools=tools)
    first = call("billing", input="?") if removed == "nested tool" else call("transfer_to_billing")
    triage = shop.agent(first, handoffs=[billing], tools=[billing.as_tool("billing", "")])

    def options(turn):
        if removed and shop.paid:  # the deploy, before any replay
            triage.handoffs, billing.tools = ([], tools) if removed == "handoff" else ([billing], tools[1:])
        return {"context": Cart()}

    timeout_s = 0.1 if by == "expiry" else None
    chat = await chat_with(there, triage, options=options, persisted_fields=["items"], answer_timeout_s=timeout_s)
    await chat.send("Go")
    if by == "dismissal":
        await within(chat.dismiss(keep=True))
    while await chat.pending():  # noqa: ASYNC110
        await asyncio.sleep(0.01)

    memory = await shop.memory_of(chat)
    assert (shop.paid, shop.requests[-1]["instructions"]) == ([7], str(Cart([] if removed else [7])))
    assert "pay" in memory or removed == "nested tool"  # there, the agent tool returns an error
    assert caplog.text.count("changes to the persisted fields ['items']") == bool(removed)
    assert caplog.text.count("'tool pay call_r2_0'") == bool(removed)


async def test_retry_that_skips_a_finished_agent_tool_loses_no_fields(there, shop, caplog):
    @function_tool
    async def delegate(ctx: RunContextWrapper):
        await Runner.run(cashier, "?", context=ctx.context)
        return await ask("Which colour?")

    cashier = shop.agent(pay(), name="cashier")
    await recorded(chat := await chat_with(there, shop.agent(call("delegate"), 500, tools=[delegate]), **WITH_CART))
    await answer(chat, "red", retry=RETRY)
    assert (shop.requests[-1]["instructions"], "persisted" in caplog.text) == ("Cart(items=[7], visits=1)", False)


@pytest.mark.parametrize("is_removed", [False, True])
async def test_keep_warns_if_a_failed_answer_has_used_a_removed_tool(there, shop, caplog, is_removed):
    tools = [shop.tool(name_override="tip", needs_approval=True), shop.tool()]
    await recorded(chat := await chat_with(there, shop.agent(call("tip", amount=1), pay(), 400, tools=tools)))
    with pytest.raises(Exception, match="400"):
        await answer(chat, True, retry=Retry(attempts=1))
    if is_removed:
        tools.pop()
    await within(chat.dismiss(keep=True))
    assert (await shop.memory_of(chat))[-3:] == ["pay", LOST_RESULT if is_removed else "paid 7", FAILED]
    assert ("is kept without" in caplog.text) == is_removed


async def test_keep_retains_a_payment_of_an_unfinished_agent_tool(there, shop):
    cashier = shop.agent(pay(1), pay(500), name="cashier", tools=[shop.tool(needs_approval=is_large)])
    agent = shop.agent(call("cashier", input="?"), tools=[cashier.as_tool("cashier", "")])
    chat = await chat_with(there, agent, **WITH_CART)
    await chat.send("Go")
    await within(chat.dismiss(keep=True))
    assert await shop.memory_of(chat) == ["Go", "pay", LOST_RESULT, CLOSING]
    assert shop.requests[-1]["instructions"] == "Cart(items=[1], visits=0)"


async def test_replacing_rolls_back_the_items_and_the_fields_which_migrate_does_not_see(cluster, store, there, shop):
    agent = shop.agent(pay(1), "One", pay(2), "Two")
    chat = await chat_with(there, agent, version=1, **WITH_CART)
    for text in "ab":
        await chat.send(text, turn_id=text)
    with pytest.raises(ReplaceRefusedError):
        await chat.send("c", replaces="b")
    await chat.send("c", replaces="b", force=True)

    def migrate(state, _version):
        assert state.keys() == {"items", "agent"}
        return state

    chat = await chat_with(await restarted(cluster, there, store), agent, version=2, migrate=migrate, **WITH_CART)
    assert await shop.memory_of(chat) == ["a", "pay", "paid 1", "One", "c", "Fine"]
    assert shop.requests[-1]["instructions"] == "Cart(items=[1], visits=0)"


# -- hosting -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["session", "conversation_id", "previous_response_id", "input_queue"])
async def test_other_sources_of_history_are_refused(there, shop, name):
    config = RunConfig()
    config.input_queue = object()
    options = {"run_config": config} if name == "input_queue" else {name: "given"}
    with pytest.raises(TypeError, match=name):
        await (await chat_with(there, shop.agent(), options=lambda _: options)).send("Go")


async def test_sandbox_agents_and_equal_names_are_refused(there, shop):
    agent = shop.agent(handoffs=[shop.agent()], tools=[SandboxAgent("coder").as_tool("code", "")])
    with pytest.raises(TypeError, match=r"'coder' is a SandboxAgent.*2 agents that are called 'clerk'"):
        await chat_with(there, agent)


@pytest.mark.soak  # its module is slow to import
async def test_model_with_an_open_response_is_refused(there, shop):
    from agents.extensions.experimental.hosted_multi_agent import OpenAIHostedMultiAgentModel

    chat = await chat_with(there, Agent("a", model=OpenAIHostedMultiAgentModel("scripted", shop.provider.client(None))))
    with pytest.raises(TypeError, match="open response"):
        await chat.send("Go")


async def test_target_of_a_hand_built_handoff_does_not_begin_the_next_turn(there, shop, caplog):
    route = agents.Handoff("route", "", {}, lambda *_: asyncio.sleep(0, shop.agent("Other", name="other")), "other")
    chat = await chat_with(there, shop.agent(call("route"), "Clerk", handoffs=[route]))
    assert [(await chat.send("Go")).text for _ in range(2)] == ["Other", "Clerk"]
    assert "'other' has answered last, but no handoff() leads to it" in caplog.text


async def test_one_object_serves_two_hosts_and_an_unhosted_run_at_once(there, shop):
    gate = Gate()
    agent = shop.agent(*[[gate, pay()]] * 3, handoffs=[agents.handoff(shop.agent(name="other"))])
    objects = [agent, agent.model, agent.tools[0], agent.tools[0].on_invoke_tool, agent.handoffs[0]]
    before = [dict(vars(value)) for value in objects]
    for name in "ab":
        await host(there, agent, name=name)
    runs = asyncio.gather(Runner.run(agent, "Go"), *(streamed(Conversation(there, name, "ann")) for name in "ab"))
    await eventually(lambda: len(shop.requests) == 3)
    gate.opened.set()
    alone, *hosted = await within(runs)

    assert alone.last_agent is agent
    assert [list(map(type, parts)) for parts in hosted] == [[ToolCall, ToolResult, TextDelta, TurnResponse]] * 2
    assert [parts[-1].usage for parts in hosted] == [Usage(20, 4)] * 2
    vars(agent).pop("_function_approval_identity", None)  # the unhosted run has added it
    assert list(map(vars, objects)) == before


async def test_task_that_outlives_its_turn_runs_the_original_agent(there, shop):
    gate, tasks = Gate(), []

    async def later():
        await gate()
        return await Runner.run(agent, "Later")

    @function_tool
    async def start():
        tasks.append(asyncio.create_task(later()))

    agent = shop.agent(call("start"), tools=[start])
    await (await chat_with(there, agent)).send("Go")
    gate.opened.set()
    assert (await within(tasks[0])).last_agent is agent


async def test_idle_conversation_does_not_retain_its_context(there, shop):
    carts = weakref.WeakValueDictionary()
    # An HTTP client would retain the context variables of the task that has opened its connection.
    model = ScriptedModel([[function_call("pay", {"amount": 7}, call_id="1")], [assistant_message("Paid")]])
    agent = Agent("clerk", model=model, tools=[shop.tool()])
    await (await chat_with(there, agent, options=lambda _: {"context": carts.setdefault(0, Cart())})).send("Go")
    await eventually(lambda: gc.collect() >= 0 and not carts)


def test_own_module_called_agents_is_not_taken_for_the_sdk(tmp_path):
    (tmp_path / "agents.py").write_text("class Agent: ...")
    program = """
import asyncio, agents
from zmqagents.conversations import host
try:
    asyncio.run(host(None, agents.Agent()))
except TypeError as error:
    print(error)
"""
    assert "host() takes an agent for" in run_python(tmp_path, "-c", program)


# -- the example adapter of release 0.6.0 ------------------------------------------------------------------------------


EXAMPLE_ITEMS = [
    {"role": "user", "content": [{"type": "input_text", "text": "Go"}]},
    {"arguments": "{}", "call_id": "call_1", "name": "transfer_to_billing", "type": "function_call", "id": "r1"},
    {"call_id": "call_1", "output": '{"assistant": "billing"}', "type": "function_call_output"},
    {"arguments": '{"amount": 7}', "call_id": "call_2", "name": "pay", "type": "function_call", "id": "r2"},
    {"call_id": "call_2", "output": "paid 7", "type": "function_call_output"},
    {
        "id": "r3",
        "content": [{"annotations": [], "text": "Paid", "type": "output_text"}],
        "role": "assistant",
        "status": "completed",
        "type": "message",
    },
]


def ending_like_the_example(items, paused=None, requests=()):
    """An adapter that ends its turn with a state in the example's form."""

    class Example(OpenAIAgentsAdapter):
        async def run(self, turn):
            return TurnResult({"items": items, "agent": "billing", "paused": paused}, TurnResponse(requests=requests))

    return Example


async def test_conversation_of_the_example_opens_without_it(cluster, store, there, shop):
    await (await chat_with(there, shop.agent(), adapter=ending_like_the_example(EXAMPLE_ITEMS))).send("Go")

    agent = shop.agent(handoffs=[shop.agent("Still billing", name="billing")])
    chat = await chat_with(await restarted(cluster, there, store), agent)
    assert (await shop.memory_of(chat))[3:] == ["pay", "paid 7", "Paid"]
    assert await dialogue(chat) == [("billing", "Still billing")]


@pytest.mark.parametrize("keep", [False, True])
async def test_open_request_of_the_example_can_only_be_dismissed(cluster, store, there, shop, keep):
    request = InputRequest("call_2", "approval", tool="pay")
    example = ending_like_the_example(EXAMPLE_ITEMS[:1], '{"$schemaVersion": "1.26"}', (request,))
    await (await chat_with(there, shop.agent(), adapter=example)).send("Go")
    chat = await chat_with(await restarted(cluster, there, store), shop.agent())
    with pytest.raises(ValueError, match="settle its open requests"):
        await answer(chat, True)
    await within(chat.dismiss(keep=keep))
    assert await shop.memory_of(chat) == (["Go", FAILED] if keep else [])
