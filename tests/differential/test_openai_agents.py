"""Patterns from the examples and the manual of OpenAI's Agents SDK, hosted and under ``Runner.run`` with a session.

The probe logs each request that the provider gets, except for whether it streams.
"""

# ruff: noqa: E402

import asyncio
import base64
import json
from dataclasses import dataclass, field, replace
from types import SimpleNamespace

import pytest

agents = pytest.importorskip("agents")

from agents import Agent, GuardrailFunctionOutput, ModelSettings, RunConfig, RunContextWrapper, Runner, function_tool
from agents import ToolGuardrailFunctionOutput as ToolVerdict
from agents.extensions.handoff_filters import remove_all_tools
from pydantic import BaseModel

from tests.differential.harness import Answer, Patterns, Say, compare
from tests.differential.in_job import compare_recorded
from tests.differential.killing import compare_killed
from tests.support.openai_provider import INPUT_TOKENS, OUTPUT_TOKENS, Provider, call, reasoning
from zmqagents.conversations import File, InputRequest, TurnResponse, Usage
from zmqagents.openai_agents import OpenAIAgentsAdapter

pytestmark = pytest.mark.integration

agents.set_tracing_disabled(disabled=True)

current = SimpleNamespace(provider=None, api="responses", sessions=[])


@pytest.fixture(autouse=True)
async def _close_provider():
    yield
    await current.provider.close()
    for session in current.sessions:
        session.close()
    vars(current).update(provider=None, api="responses", sessions=[])


def client(probe, name, *replies):
    """Each new request gets the next reply, and a repeated one the same as before. A reply may depend on it."""

    async def respond(request):
        request = {key: value for key, value in request.items() if not key.startswith("stream")}
        await probe.model(request, name)
        if callable(replies[0]):
            return name, replies[0](request)
        distinct = dict.fromkeys(logged.input for logged in probe.calls if logged[:2] == ("model", name))
        number = list(map(json.loads, distinct)).index(request)
        return f"{name}{number}", replies[number] if number < len(replies) else 400

    current.provider = current.provider or Provider()  # a worker process starts its own
    return current.provider.client(respond)


def agent(probe, name, *replies, **fields):
    model = agents.OpenAIResponsesModel if current.api == "responses" else agents.OpenAIChatCompletionsModel
    return Agent(name, model=model("scripted", client(probe, name, *replies)), **fields)


def tool(probe, name, result="done", **options):
    async def run(ctx: RunContextWrapper, amount: int = 9_000):
        await probe.tool(name, amount=amount)
        ctx.context.notes.append(name)
        if isinstance(result, Exception):
            raise result
        return result

    return function_tool(run, name_override=name, **options)


@dataclass
class Customer:
    notes: list[str] = field(default_factory=list)


class Verdict(BaseModel):
    is_bad: bool


def show_notes(ctx, speaker):
    return f"You are {speaker.name}. Notes: {sorted(ctx.context.notes)}"


def with_options(first, **options):
    first.run_options = options
    return first


class AdapterWithOptions(OpenAIAgentsAdapter):
    async def run(self, turn):
        turn.options = {"context": Customer(), **getattr(self.agent, "run_options", {})}
        return await super().run(turn)


def request_of(item):
    return InputRequest("", "approval", tool=item.name, arguments=json.loads(item.arguments))


def unhosted(first, **fixed):
    current.sessions.append(session := agents.SQLiteSession("ann"))
    options = {"context": Customer(), "session": session, **getattr(first, "run_options", {}), **fixed}
    speaker, result = first, None

    async def take(turn):
        nonlocal speaker, result
        if isinstance(turn, Answer):
            given = result.to_state()
            for item in result.interruptions:
                if (answer := turn.to(request_of(item))) is True:
                    given.approve(item)
                else:
                    given.reject(item, rejection_message=answer["reason"] if answer else None)
        else:
            given = WITH_FILES if turn.files else turn.text
        try:
            result = await Runner.run(**{"starting_agent": speaker, "input": given, **options})
        except (agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered) as error:
            return TurnResponse(refusal=error.guardrail_result.guardrail.get_name())
        except (agents.ToolInputGuardrailTripwireTriggered, agents.ToolOutputGuardrailTripwireTriggered) as error:
            return TurnResponse(refusal=error.guardrail.get_name())
        if result.interruptions:
            return TurnResponse(requests=tuple(map(request_of, result.interruptions)))
        speaker, output = result.last_agent, result.final_output
        return TurnResponse(output) if isinstance(output, str) else TurnResponse("", output)

    return take


patterns = Patterns(
    AdapterWithOptions,
    unhosted,
    options={"persisted_fields": ["notes"]},
    usage_per_call=Usage(INPUT_TOKENS, OUTPUT_TOKENS),
)
REQUIRED = ModelSettings(tool_choice="required")

# -- examples/agent_patterns -------------------------------------------------------------------------------------------


@patterns.add("Bonjour", "Encore")
def routing(probe):
    speakers = [agent(probe, "french", "Salut", "Oui"), agent(probe, "german", "Hallo")]
    return agent(probe, "triage", ["One moment.", call("transfer_to_french")], handoffs=speakers)


@patterns.add("Translate: tea")
def agents_as_tools(probe):
    tools = [agent(probe, name, word).as_tool(name, "Translates") for name, word in (("fr", "thé"), ("de", "Tee"))]
    return agent(probe, "boss", [call("fr", input="tea"), call("de", input="tea")], "thé, Tee", tools=tools)


@patterns.add("Greet me", Answer(True), Answer(True), is_killed=True)
def agents_as_tools_conditional(probe):
    tools = [tool(probe, "who", "Ann", needs_approval=True)]
    spanish = agent(probe, "es", call("who"), "Hola Ann", tools=tools, model_settings=REQUIRED, instructions=show_notes)
    french = agent(probe, "fr", "Salut").as_tool("fr", "French", is_enabled=lambda ctx, _: bool(ctx.context.notes))
    tools = [spanish.as_tool("es", "Spanish", needs_approval=True), french]
    return agent(probe, "boss", call("es", input="Hi"), "Hola Ann", tools=tools, instructions=show_notes)


@patterns.add("My bill?")
def agents_as_tools_streaming(probe):
    deltas = []

    def watch(streamed):
        if streamed["event"].type == "agent_updated_stream_event":
            deltas.clear()
        deltas.append(getattr(getattr(streamed["event"], "data", None), "delta", ""))

    async def all_deltas(_result):
        return "".join(deltas)

    billing = agent(probe, "billing", ["Let me see.", call("bill")], "It is 100.", tools=[tool(probe, "bill")])
    billing.model_settings = ModelSettings(include_usage=True)
    tools = [billing.as_tool("billing", "Bills", on_stream=watch, custom_output_extractor=all_deltas)]
    return agent(probe, "support", call("billing", input="Ann"), "100", tools=tools)


@patterns.add("Judge it")
def agents_as_tools_structured(probe):
    judge = agent(probe, "judge", '{"is_bad": false}', output_type=Verdict).as_tool("judge", "", parameters=Verdict)
    return agent(probe, "boss", call("judge", is_bad=True), "Fine", tools=[judge])


@patterns.add("Check", "Again")
def forcing_tool_use(probe):
    fields = {"model_settings": REQUIRED, "tool_use_behavior": "stop_on_first_tool"}
    return agent(probe, "a", call("check"), call("check"), tools=[tool(probe, "check", Verdict(is_bad=True))], **fields)


@patterns.add("Check")
def forcing_tool_use_with_a_function(probe):
    def conclude(_ctx, results):
        return agents.ToolsToFinalOutputResult(is_final_output=True, final_output=f"Bad: {results[0].output.is_bad}")

    return forcing_tool_use(probe).clone(tool_use_behavior=conclude)


@patterns.add("Pay", Answer(lambda request: request.arguments == {"amount": 500}), "Thanks")
def human_in_the_loop(probe):
    async def is_large(_ctx, arguments, _call_id):
        return arguments.get("amount", 0) > 100

    calls = ["Paying.", call("pay", amount=5), call("pay", amount=500), call("pay")]  # the last has a large default
    return agent(probe, "a", calls, "Paid", "Bye", tools=[tool(probe, "pay", needs_approval=is_large)])


@patterns.add("Post", Answer({"approved": False, "reason": "Too rude"}), Answer(False), "Why?")
def human_in_the_loop_custom_rejection(probe):
    tools = [tool(probe, "post", needs_approval=True)]
    first = agent(probe, "a", call("post"), call("post"), "No", "Because", tools=tools, model_settings=REQUIRED)
    return with_options(first, run_config=RunConfig(tool_error_formatter=lambda error: f"Formatted {error.kind}"))


def judged_by_a_model(probe, *verdicts):
    judge = agent(probe, "judge", *(json.dumps({"is_bad": verdict}) for verdict in verdicts), output_type=Verdict)

    async def homework(ctx, _agent, given):
        verdict = (await Runner.run(judge, given, context=ctx.context)).final_output
        return GuardrailFunctionOutput(verdict, verdict.is_bad)

    return homework


@patterns.add("Solve x", "Hello")
def input_guardrails(probe):
    guardrail = agents.InputGuardrail(judged_by_a_model(probe, True, False), run_in_parallel=False)
    return agent(probe, "a", "Hi there", input_guardrails=[guardrail])


@patterns.add("Hello")
def input_guardrails_beside_the_model(probe):
    guardrail = agents.InputGuardrail(judged_by_a_model(probe, False))
    return agent(
        probe, "a", ["Let me see.", call("look")], "Hi", input_guardrails=[guardrail], tools=[tool(probe, "look")]
    )


@patterns.add("My bill?", "Solve x", "Solve y", unhosted=lambda triage: unhosted(triage, starting_agent=triage))
def input_guardrails_after_handoffs(probe):
    async def homework(_ctx, checked, given):
        await probe.tool("homework", agent=checked.name, given=given)
        return GuardrailFunctionOutput(None, "Solve" in str(given))

    billing = agent(probe, "billing", call("transfer_to_refunds"), handoffs=[agent(probe, "refunds", "Hi", "x is 1")])
    guardrail = agents.InputGuardrail(homework, run_in_parallel=False)
    return agent(probe, "triage", call("transfer_to_billing"), handoffs=[billing], input_guardrails=[guardrail])


@patterns.add("Secret?", "Hello")
def output_guardrails(probe):
    guardrail = agents.OutputGuardrail(lambda _ctx, _agent, output: GuardrailFunctionOutput(None, output.is_bad), "bad")
    replies = call("look"), '{"is_bad": true}', '{"is_bad": false}'
    return agent(probe, "a", *replies, output_type=Verdict, output_guardrails=[guardrail], tools=[tool(probe, "look")])


# -- the manual --------------------------------------------------------------------------------------------------------


@patterns.add("New seat", Answer(True), "Other question", is_killed=True)
def airline(probe):
    async def book(ctx, reason):
        await probe.tool("book", reason=reason)
        ctx.context.notes.append("flight")

    replies = call("seat"), "Seated", call("transfer_to_triage")
    tools = [tool(probe, "seat", needs_approval=True)]
    seats = agent(probe, "seats", *replies, tools=tools, instructions=show_notes, model_settings=REQUIRED)
    to_seats = agents.handoff(seats, on_handoff=book, input_type=Verdict, input_filter=remove_all_tools)
    triage = agent(probe, "triage", call("transfer_to_seats", is_bad=False), "Ask away", handoffs=[to_seats])
    seats.handoffs.append(triage)
    return triage


@patterns.add("Bonjour", "Encore")
def starting_agent_and_nested_history(probe):
    triage = agent(probe, "triage", call("transfer_to_fr"), "Me again", handoffs=[agent(probe, "fr", "Salut")])
    return with_options(triage, starting_agent=triage, run_config={"nest_handoff_history": True})


@patterns.add("Go", repeats=("route",), warning="repeats handoff route")
def hand_built_handoff(probe):
    async def route(_ctx, _arguments):
        await probe.tool("route")
        return agent(probe, "b", "Here")

    return agent(probe, "a", call("route"), handoffs=[agents.Handoff("route", "", {}, route, "b")])


@patterns.add("Rejected", "Trips before", "Trips after", "Hello")
def tool_guardrails(probe):
    def guardrail(rejected, tripped):
        def check(data):
            verdicts = {rejected: ToolVerdict.reject_content("No"), tripped: ToolVerdict.raise_exception()}
            return verdicts.get(json.loads(data.context.tool_arguments)["amount"], ToolVerdict.allow())

        return check

    pay = tool(probe, "pay")
    pay.tool_input_guardrails = [agents.ToolInputGuardrail(guardrail(1, 3), "before")]
    pay.tool_output_guardrails = [agents.ToolOutputGuardrail(guardrail(2, 4), "after")]
    calls = [call("pay", amount=amount) for amount in range(1, 5)]
    return agent(probe, "a", calls[:2], "Sorry", *calls[2:], "Hi", tools=[pay], instructions=show_notes)


@patterns.add("Check", "Again")
def output_guardrail_on_a_result(probe):
    guardrail = agents.OutputGuardrail(judged_by_a_model(probe, True))
    first = forcing_tool_use(probe).clone(tools=[tool(probe, "check", "secret")])
    return with_options(first, run_config=RunConfig(output_guardrails=[guardrail]))


@patterns.add("Solve x", "Hello")
def guardrail_of_an_agent_tool(probe):
    inner = input_guardrails(probe).as_tool("inner", "", failure_error_function=None)
    return agent(probe, "boss", call("inner", input="x"), "Hi", tools=[inner])


@patterns.add("Go", warning="tool row .* in a plain form")
def results_of_any_kind(probe):
    class Row:
        def __str__(self):
            return "a row"

    results = {"row": Row(), "error": KeyError("k"), "pair": (1, {2: None}), "text": agents.ToolOutputText(text="t")}
    tools = [tool(probe, name, result) for name, result in results.items()]
    first = agent(probe, "a", *map(call, results), "Done", tools=tools, instructions=show_notes)
    return with_options(first, run_config=RunConfig(tool_error_formatter=lambda error: f"Formatted {error.kind}"))


@patterns.add("Go")
def parallel_runs_in_a_tool(probe):
    echo = agent(probe, "echo", lambda request: json.dumps(request.get("input") or request["messages"]))
    words = ["one", "two"]

    @function_tool
    async def fan_out():
        words.reverse()  # a replay starts them in another order
        results = await asyncio.gather(*(Runner.run(echo, word) for word in words))
        await probe.tool("fan_out")
        return sorted((result.input, result.final_output) for result in results)

    return agent(probe, "a", call("fan_out"), "Done", tools=[fan_out])


@patterns.add("One", "Two", "Three")
def model_by_name_with_a_bounded_prompt(probe):
    scripted = client(probe, "a", [reasoning("Hm"), call("look")], "1", "2", "3")
    provider = agents.OpenAIProvider(openai_client=scripted, use_responses=current.api == "responses")
    config = RunConfig(model_provider=provider, session_settings=agents.SessionSettings(limit=2))
    first = Agent("a", model="gpt-5", tools=[tool(probe, "look")], instructions=lambda ctx, _: str(ctx.usage))
    return with_options(first, run_config=config)


@patterns.add("Go")
def handler_of_max_turns(probe):
    first = agent(probe, "a", call("look"), tools=[tool(probe, "look")])
    return with_options(first, max_turns=1, error_handlers={"max_turns": lambda _: "I give up"})


PHOTO = File("image/png", b"\x89PNG" * 9)
ENCODED = base64.b64encode(PHOTO.content).decode()
CONTENT = [
    {"type": "input_text", "text": "Look"},
    {"type": "input_image", "image_url": f"data:image/png;base64,{ENCODED}", "detail": "auto"},
    {"type": "input_file", "file_data": f"data:application/pdf;base64,{ENCODED}", "filename": "a.pdf"},
]
WITH_FILES = [{"role": "user", "content": CONTENT}]


@patterns.add(Say("Look", (PHOTO, replace(PHOTO, media_type="application/pdf", name="a.pdf"))), "And?")
def files(probe):
    return agent(probe, "a", "A cat", "Still a cat")


@patterns.add("Search", Answer(True), "Thanks")
def hosted_tools(probe):
    search = {"type": "web_search_call", "status": "completed", "action": {"type": "search", "query": "tea"}}
    asking = {"type": "mcp_approval_request", "server_label": "shop", "name": "buy", "arguments": '{"item": "tea"}'}
    shop = agents.HostedMCPTool({"type": "mcp", "server_label": "shop", "require_approval": "always"})
    return agent(probe, "a", [reasoning("Hm"), search, asking], "Bought", "Bye", tools=[agents.WebSearchTool(), shop])


@patterns.add("Go")
def custom_tool(probe):
    async def sql(_ctx, query):
        await probe.tool("sql", query=query)
        return "1 row"

    query = {"type": "custom_tool_call", "call_id": "c1", "name": "sql", "input": "SELECT 1"}
    return agent(probe, "a", query, "One", tools=[agents.CustomTool("sql", "Queries", sql)])


def variants():
    for pattern in patterns:
        yield pytest.param(pattern, "responses")
        if pattern.build not in (hosted_tools, custom_tool):
            is_sampled = pattern.build in (routing, human_in_the_loop, agents_as_tools_streaming, files)
            yield pytest.param(pattern, "chat", marks=() if is_sampled else pytest.mark.soak)


@pytest.mark.parametrize(("pattern", "api"), list(variants()), ids=str)
async def test_hosted_agent_behaves_as_unhosted(pattern, api):
    current.api = api
    await compare(pattern)


async def test_killed_worker_changes_nothing(tmp_path):
    await compare_killed(patterns, tmp_path)


@pytest.mark.parametrize("build", [airline, agents_as_tools_conditional, guardrail_of_an_agent_tool])
async def test_recorded_run_behaves_as_plain(build):
    await compare_recorded(next(pattern for pattern in patterns if pattern.build is build))


@pytest.mark.soak
@pytest.mark.parametrize("pattern", patterns, ids=str)
async def test_recorded_run_behaves_as_plain_with_any_failure(pattern):
    await compare_recorded(pattern, everywhere=True)
