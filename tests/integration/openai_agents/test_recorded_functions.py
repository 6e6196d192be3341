"""What the manual of OpenAI's Agents SDK teaches, in recorded functions."""

# ruff: noqa: E402

import asyncio
import json
import sys
from contextlib import closing

import pytest

agents = pytest.importorskip("agents")

from agents import Agent, GuardrailFunctionOutput, Runner, RunState
from agents.mcp import MCPServerStdio
from agents.sandbox import SandboxAgent

from tests.integration.conversations.functions.clerks import outcome_of, submitted
from tests.integration.conversations.functions.stories import Cart, Stories, compare_replays, replayed
from tests.integration.conversations.functions.with_openai_agents import Desk
from tests.support.clusters import within
from tests.support.openai_provider import call
from tests.support.processes import ROOT
from zmqagents import step
from zmqagents.conversations import recorded

pytestmark = pytest.mark.integration


@pytest.fixture
async def desk():
    yield (desk := Desk())
    await desk.close()


stories = Stories()


@stories.add(is_sampled=True)
async def results_have_the_applications_agents(desk):
    billing = desk.clerk()
    triage = desk.agent("triage", call("transfer_to_clerk"), handoffs=[billing])
    first = await recorded("first", Runner.run, triage, "Pay")
    history = [*first.to_input_list(), {"role": "user", "content": "Again"}]
    second = await recorded("second", Runner.run, first.last_agent, history)
    third = await recorded("third", lambda: Runner.run(second.last_agent, history))
    return first.last_agent is billing, [item.agent is triage for item in first.new_items], third.final_output


@stories.add
async def last_agent_runs_in_a_step(desk):
    first = await recorded("first", Runner.run, desk.clerk(), "Pay")

    async def again():
        return (await Runner.run(first.last_agent, "Again")).final_output

    answer = await step("again", again)
    return answer, (await recorded("last", Runner.run, desk.agent("writer"), "Write")).final_output


@stories.add(is_sampled=True)
async def agent_changes_between_its_runs(desk):
    async def write():
        writer = desk.agent("writer", instructions="Draft")
        draft = await Runner.run(writer, "Write")
        writer.instructions = "Polish"
        return draft.final_output, (await Runner.run(writer, "Write")).final_output

    return await recorded("write", write)


@stories.add
async def start_hook_changes_its_agent(desk):
    class Equip(agents.AgentHooks):
        async def on_start(self, context, agent):
            agent.model, agent.tools = clerk.model, clerk.tools

    clerk = desk.clerk()
    return (await recorded("pay", Runner.run, desk.agent("blank", hooks=Equip()), "Pay")).final_output


@stories.add(is_sampled=True)
async def hooks_change_the_context_beside_a_tool(desk):
    class Audit(agents.AgentHooks):
        async def on_tool_end(self, context, agent, tool, result):
            context.context.items.append(f"{tool.name} ended: {agent is clerk}")
            await super().on_tool_end(context, agent, tool, result)
            has_ended.set()

    has_ended, cart = asyncio.Event(), Cart()
    tools = [desk.tool("pay"), desk.tool("ship", has_ended.wait)]
    clerk = desk.agent("clerk", [call("pay"), call("ship")], tools=tools, hooks=Audit())
    await recorded("pay", Runner.run, clerk, "Pay", context=cart)
    return sorted(cart.items)


@stories.add
async def stream_with_a_handoff(desk):
    billing = desk.clerk()
    triage = desk.agent("triage", call("transfer_to_clerk"), handoffs=[billing])

    async def read():
        result = Runner.run_streamed(triage, "Pay")
        events = [event async for event in result.stream_events()]
        speakers = [event.new_agent is billing for event in events if event.type == "agent_updated_stream_event"]
        deltas = [event.data.delta for event in events if hasattr(getattr(event, "data", None), "delta")]
        return result, speakers, "".join(deltas)

    result, *seen = await recorded("read", read)
    return result.current_agent is billing, result.final_output, seen


@stories.add
async def stream_is_cancelled_after_a_tool(desk):
    async def read():
        result = Runner.run_streamed(desk.clerk(), "Pay")
        async for event in result.stream_events():
            if getattr(event, "name", "") == "tool_called":
                result.cancel("after_turn")
        return [item.type for item in result.new_items]

    return await recorded("read", read), (await recorded("write", Runner.run, desk.agent("writer"), "Go")).final_output


@stories.add
async def stream_is_left_at_its_message(desk):
    async def read():
        async for event in Runner.run_streamed(desk.clerk(), "Pay").stream_events():
            if getattr(event, "name", "") == "message_output_created":
                return agents.ItemHelpers.text_message_output(event.item)
        return None

    return await recorded("read", read), (await recorded("write", Runner.run, desk.agent("writer"), "Go")).final_output


@stories.add
async def agent_as_a_tool_shares_the_context(desk):
    boss, cart = desk.agent("boss", call("clerk", input="Pay"), tools=[desk.clerk().as_tool("clerk", "")]), Cart()
    return (await recorded("boss", Runner.run, boss, "Go", context=cart)).final_output, cart


@stories.add
async def context_is_shared_by_several_calls(desk):
    clerk, cart = desk.clerk(), Cart()
    clerk.instructions = lambda ctx, agent: f"{ctx.context} {agent is clerk}"
    results = [await recorded("pay", Runner.run, clerk, "Pay", context=cart) for _ in range(2)]
    cart.items.append("tip")
    results.append(await recorded("pay", lambda: Runner.run(clerk, "Pay", context=cart)))
    return [result.final_output for result in results], cart


@stories.add
async def context_is_shared_by_concurrent_calls(desk):
    clerk, cart = desk.clerk(), Cart()
    await asyncio.gather(*(recorded("pay", Runner.run, clerk, text, context=cart) for text in "abc"))
    await recorded("write", Runner.run, desk.agent("writer"), "Go")
    return cart


@stories.add(is_sampled=True)
async def handler_catches_tripwires(desk):
    def check(*_):
        desk.calls.finished["check"] += 1
        return GuardrailFunctionOutput({"why": "rude"}, tripwire_triggered=True)

    before, after, caught = agents.InputGuardrail(check, run_in_parallel=False), agents.OutputGuardrail(check), []
    for writer in (desk.agent("a", input_guardrails=[before]), desk.agent("b", output_guardrails=[after])):
        with pytest.raises(agents.AgentsException) as raised:
            await recorded("write", Runner.run, writer, "Go")
        result = raised.value.guardrail_result
        caught.append((result.output, result.guardrail in (before, after)))
    return caught, (await recorded("excuse", Runner.run, desk.agent("c"), "Go")).final_output


@stories.add
async def guardrail_cancels_the_model_beside_it(desk):
    async def check(_ctx, _agent, _given):
        return GuardrailFunctionOutput((await Runner.run(desk.agent("judge"), "Judge")).final_output, True)

    with pytest.raises(agents.InputGuardrailTripwireTriggered) as raised:
        await recorded("write", Runner.run, desk.agent("a", input_guardrails=[agents.InputGuardrail(check)]), "hang")
    return raised.value.guardrail_result.output, (await recorded("c", Runner.run, desk.agent("c"), "Go")).final_output


@stories.add
async def handler_catches_too_many_turns(desk):
    with pytest.raises(agents.MaxTurnsExceeded) as raised:
        await recorded("pay", Runner.run, desk.clerk(), "Pay", max_turns=1)
    items = [item.type for item in raised.value.run_data.new_items]
    return items, (await recorded("excuse", Runner.run, desk.agent("writer"), "Go")).final_output


@stories.add
async def session_of_the_handler(desk):
    with closing(agents.SQLiteSession("ann")) as session:
        for text in ("Pay", "Again"):
            result = await recorded("pay", Runner.run, desk.clerk(), text, session=session)
        return result.final_output, len(await session.get_items())


@stories.add
async def concurrent_runs_in_one_call(desk):
    async def pay_all():
        clerk = desk.clerk()
        return await asyncio.gather(*(Runner.run(clerk, text) for text in "abc"))

    return [result.final_output for result in await recorded("all", pay_all)]


@stories.add
async def equal_runs_as_concurrent_calls(desk):
    clerk = desk.clerk()
    results = await asyncio.gather(*(recorded("pay", Runner.run, clerk, text) for text in "aab"))
    return [result.final_output for result in results]


@stories.add
async def synchronous_run_in_a_thread(desk):
    class OnMainLoop(agents.Model):  # the client's connections belong to that loop
        stream_response = None

        async def get_response(self, *given, **named):
            return await asyncio.wrap_future(
                asyncio.run_coroutine_threadsafe(clerk.model.get_response(*given, **named), loop)
            )

    def pay():
        try:
            return Runner.run_sync(clerk.clone(model=OnMainLoop()), "Pay").final_output
        finally:
            asyncio.get_event_loop().close()

    clerk, loop = desk.clerk(), asyncio.get_running_loop()
    return await recorded("pay", asyncio.to_thread, pay)


@stories.add
async def approval_of_a_nested_tool_from_json(desk):
    boss = desk.agent("boss", call("clerk", input="Pay"), tools=[desk.clerk(needs_approval=True).as_tool("clerk", "")])
    result = await recorded("boss", Runner.run, boss, "Go")
    state = await RunState.from_string(boss, result.to_state().to_string())
    state.approve(*state.get_interruptions())
    return (await recorded("boss", Runner.run, boss, state)).final_output


@stories.add(is_sampled=True)
async def approval_after_a_handoff_from_json(desk):
    triage = desk.agent("triage", call("transfer_to_clerk"), handoffs=[desk.clerk(needs_approval=True)])
    result = await recorded("pay", Runner.run, triage, "Pay")
    state = await RunState.from_json(triage, json.loads(result.to_state().to_string()))
    state.approve(*state.get_interruptions())
    return (await recorded("pay", Runner.run, triage, state)).final_output


@stories.add
async def approval_beside_a_handoff(desk):
    def note(_ctx):
        desk.calls.finished["handoff"] += 1

    handoffs, tools = [agents.handoff(desk.clerk(), on_handoff=note)], [desk.tool("look", needs_approval=True)]
    triage = desk.agent("triage", [call("look"), call("transfer_to_clerk")], handoffs=handoffs, tools=tools)
    state = (await recorded("pay", Runner.run, triage, "Pay")).to_state()
    state.approve(*state.get_interruptions(), always_approve=True)
    return (await recorded("pay", Runner.run, triage, state)).final_output


@stories.add
async def subclass_adds_a_tool(desk):
    class Equipped(Agent):
        async def get_all_tools(self, run_context):
            return [*await super().get_all_tools(run_context), desk.tool("pay")]

    return (await recorded("pay", Runner.run, Equipped("clerk", model=desk.clerk().model), "Pay")).final_output


@pytest.mark.parametrize("story", stories)
async def test_replays_behave_as_the_plain_run(runtime, desk, story):
    await compare_replays(runtime, desk, story)


@pytest.mark.soak
@pytest.mark.parametrize("approval", ["never", "always"])
async def test_results_and_errors_of_an_mcp_server_are_replayed(runtime, desk, tmp_path, approval):
    class Counting(MCPServerStdio):
        async def call_tool(self, *given, **named):
            desk.calls.finished["search"] += 1
            return await super().call_tool(*given, **named)

    async def search(_desk):
        agent = desk.agent("a", call("search", task=7), call("search", task="tea"), mcp_servers=[server])
        result = await recorded("search", Runner.run, agent, "Go")
        while result.interruptions:
            (state := result.to_state()).approve(*result.interruptions)
            result = await recorded("search", Runner.run, agent, state)
        return result.final_output

    (tmp_path / "go").touch()
    arguments = [str(ROOT / "tests/support/mcp_server.py"), str(tmp_path)]
    options = {"client_session_timeout_seconds": None, "require_approval": approval}
    async with Counting({"command": sys.executable, "args": arguments}, **options) as server:
        await compare_replays(runtime, desk, search)


async def test_state_of_a_recorded_run_continues_outside_the_job(runtime, desk):
    async def handle():
        results.append(await recorded("pay", Runner.run, clerk, "Pay"))

    clerk, results = desk.clerk(needs_approval=True), []
    await replayed(runtime, handle)
    (state := results[-1].to_state()).approve(*results[-1].interruptions)
    assert (await Runner.run(clerk, state)).final_output == "clerk: ['Pay', 'pay done']"


async def test_session_that_survives_an_attempt_gets_a_warning(runtime, desk):
    with closing(agents.SQLiteSession("ann")) as session:
        _, [warning] = await replayed(
            runtime, lambda: recorded("a", Runner.run, desk.agent("a"), "Go", session=session)
        )
    assert "has 3 messages in the replay instead of 1" in warning


@pytest.mark.soak
@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("slow", ["model", "tool", "stream"])
async def test_timeout_expires_again_in_a_replay(runtime, desk, slow, is_inside):
    begun = []

    async def hang():
        begun.append(slow)
        await asyncio.sleep(0 if begun[1:] else 60)

    async def run():
        if slow != "stream":
            return await Runner.run(desk.clerk(before=hang) if slow == "tool" else desk.agent("a", [hang, "A"]), "Go")
        return [event async for event in Runner.run_streamed(desk.agent("a", [hang, "A"]), "Go").stream_events()]

    async def handle():
        await recorded("warm-up", Runner.run, desk.agent("first"), "Go")
        with pytest.raises(TimeoutError):
            await (
                recorded("try", lambda: asyncio.wait_for(run(), 1))
                if is_inside
                else asyncio.wait_for(recorded("try", run), 1)
            )
        return (await recorded("fall back", Runner.run, desk.agent("b"), "Go")).final_output

    assert (await replayed(runtime, handle), begun) == (("b: ['Go']", []), [slow])


@pytest.mark.soak
@pytest.mark.parametrize("cancels", [False, True])
async def test_response_that_is_left_is_asked_for_again_only_if_it_was_cancelled(runtime, desk, cancels):
    async def read():
        result = Runner.run_streamed(desk.agent("a", ["One two", lambda: asyncio.sleep(0.3), "three"]), "Go")
        results.append(result)
        async for event in result.stream_events():
            if hasattr(getattr(event, "data", None), "delta"):
                if cancels:
                    result.cancel()
                return event.data.delta
        return None

    async def handle():
        first = await recorded("read", read)
        while not results[-1].is_complete:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return first, (await recorded("b", Runner.run, desk.agent("b"), "Go")).final_output

    results = []

    assert await replayed(runtime, handle) == (str(("One ", "b: ['Go']")), [])
    assert desk.calls.finished == {"a": 1 + cancels, "b": 1}


async def test_sandbox_agent_is_refused(runtime):
    job = await submitted(runtime, lambda: recorded("code", Runner.run, SandboxAgent(name="coder"), "Go"), attempts=1)
    with pytest.raises(TypeError, match="'coder' is a SandboxAgent"):
        await within(job.result())


async def test_retry_after_a_tripped_guardrail_asks_again_without_a_warning(runtime, desk):
    drafts = ["Polite", "Rude"]

    def check(_context, _agent, output):
        return agents.GuardrailFunctionOutput(None, tripwire_triggered="Rude" in output)

    def draft():
        writer = desk.agent("writer", drafts.pop(), output_guardrails=[agents.OutputGuardrail(check)])
        return Runner.run(writer, "Go")

    async def handle():
        return (await recorded("write", draft)).final_output

    assert await outcome_of(await submitted(runtime, handle)) == ("Polite", [])
