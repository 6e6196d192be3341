"""What the manual of Pydantic AI teaches, in recorded functions."""

import asyncio

import pytest
from mcp.server.fastmcp import FastMCP
from pydantic_ai import Agent, AgentRunResultEvent, RunContext, UsageLimits
from pydantic_ai.capabilities import Hooks
from pydantic_ai.exceptions import UsageLimitExceeded
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.usage import RunUsage

from tests.integration.conversations.functions.stories import Cart, Stories, compare_replays, replayed
from tests.integration.conversations.functions.with_pydantic_ai import Desk
from zmqagents import step
from zmqagents.conversations import recorded

pytestmark = pytest.mark.integration


@pytest.fixture
def desk():
    return Desk()


stories = Stories()


@stories.add(is_sampled=True)
async def history_as_an_argument_and_in_a_closure(desk):
    clerk, usage = desk.clerk(), RunUsage()
    first = await recorded("first", clerk.run, "Pay", usage=usage)
    second = await recorded("second", clerk.run, "Again", message_history=first.all_messages(), usage=usage)
    history = second.all_messages()
    third = await recorded("third", lambda: clerk.run("More", message_history=history, usage=usage))
    last = await recorded("last", lambda: clerk.run("Last", message_history=third.all_messages(), usage=usage))
    return last.output, usage


@stories.add(is_sampled=True)
async def history_through_json_and_in_a_state(desk):
    clerk, state = desk.clerk(), {}

    async def take(text, state):
        state["history"] = (await clerk.run(text, message_history=state.get("history"))).all_messages()

    await recorded("first", take, "Pay", state)
    await recorded("second", take, "Again", state)
    history = ModelMessagesTypeAdapter.validate_json(ModelMessagesTypeAdapter.dump_json(state["history"]))
    return (await recorded("third", clerk.run, "More", message_history=history)).output


@stories.add(is_sampled=True)
async def streamed_text(desk):
    async def read():
        async with desk.clerk().run_stream("Pay") as result:
            return "".join([text async for text in result.stream_text(delta=True)]), len(result.all_messages())

    return await recorded("read", read), await desk.write()


@stories.add
async def streamed_events(desk):
    async def read():
        async with desk.clerk().run_stream_events("Pay") as stream:
            events = [event async for event in stream]
        calls = [event.part.tool_name for event in events if event.event_kind == "function_tool_call"]
        return calls, [event.result.output for event in events if isinstance(event, AgentRunResultEvent)]

    return await recorded("read", read)


@stories.add
async def events_are_left_after_a_tool(desk):
    async def read():
        clerk = desk.agent("clerk", "pay", tools=[desk.tool("pay")], before=lambda: asyncio.sleep(0.1))
        async with clerk.run_stream_events("Pay") as stream:
            async for event in stream:
                if event.event_kind == "function_tool_result":
                    return event.part.content
        return None

    return await recorded("read", read), await desk.write()


@stories.add
async def nodes_with_streams(desk):
    async def read():
        async with desk.clerk().iter("Pay") as run:
            async for node in run:
                if Agent.is_model_request_node(node) or Agent.is_call_tools_node(node):
                    async with node.stream(run.ctx) as events:
                        async for _ in events:
                            pass
        return run.result.output

    return await recorded("read", read)


@stories.add
async def nodes_are_left_before_a_tool(desk):
    async def read():
        async with desk.clerk().iter("Pay") as run:
            async for node in run:
                if Agent.is_call_tools_node(node):
                    return node.model_response.parts[0].tool_name
        return None

    return await recorded("read", read), await desk.write()


@stories.add
async def delegate_shares_deps_and_usage(desk):
    async def delegate(ctx: RunContext) -> str:
        return (await clerk.run("Pay", deps=ctx.deps, usage=ctx.usage)).output

    clerk, cart = desk.clerk(), Cart()
    result = await recorded("boss", desk.agent("boss", "delegate", tools=[delegate]).run, "Go", deps=cart)
    return result.output, result.usage, cart


@stories.add
async def deps_are_shared_by_several_calls(desk):
    clerk, cart = desk.clerk(instructions=lambda ctx: str(ctx.deps)), Cart()
    results = [await recorded("pay", clerk.run, "Pay", deps=cart) for _ in range(2)]
    cart.items.append("tip")
    results.append(await recorded("pay", lambda: clerk.run("Pay", deps=cart)))
    return [result.output for result in results], cart


@stories.add(is_sampled=True)
async def deps_are_shared_by_concurrent_calls(desk):
    clerk, cart = desk.clerk(), Cart()
    await asyncio.gather(*(recorded("pay", clerk.run, text, deps=cart) for text in "abc"))
    return cart, await desk.write()


@stories.add
async def concurrent_runs_in_one_call(desk):
    async def pay_all():
        return await asyncio.gather(*(clerk.run(text, deps=cart) for text in "aab"))

    clerk, cart = desk.clerk(), Cart()
    return [result.output for result in await recorded("all", pay_all)], cart


@stories.add
async def handler_catches_a_usage_limit(desk):
    with pytest.raises(UsageLimitExceeded):
        await recorded("pay", desk.clerk().run, "Pay", usage_limits=UsageLimits(request_limit=1))
    return await desk.write()


@stories.add
async def synchronous_run_in_a_thread(desk):
    def pay():
        try:
            return desk.clerk().run_sync("Pay").output
        finally:
            asyncio.get_event_loop().close()

    return await recorded("pay", asyncio.to_thread, pay)


@stories.add
async def error_result_of_an_mcp_server(desk):
    server = FastMCP("shop")

    @server.tool()
    async def search() -> str:
        desk.calls.finished["search"] += 1
        raise LookupError("sold out")

    return (await recorded("search", desk.agent("a", "search", toolsets=[MCPToolset(server)]).run, "Go")).output


@stories.add(is_sampled=True)
async def hook_that_follows_the_warnings_advice(desk):
    async def count():
        desk.calls.finished["audit"] += 1

    async def audit(ctx, *, call, args, handler, **_):
        seen.append(call.tool_name)
        await step("audit", count)
        return await handler(args)

    seen = []
    return (await recorded("pay", desk.clerk(capabilities=[Hooks(tool_execute=audit)]).run, "Pay")).output, seen


@pytest.mark.parametrize("story", stories)
async def test_replays_behave_as_the_plain_run(runtime, desk, story):
    await compare_replays(runtime, desk, story)


async def test_warning_of_skipped_hooks_names_no_option_of_host(runtime, desk):
    clerk = desk.clerk(capabilities=[Hooks(after_tool_execute=lambda ctx, *, result, **_: result)])
    _, [warning] = await replayed(runtime, lambda: recorded("pay", clerk.run, "Pay"))
    assert ("wrap_tool_execute" in warning, "host()" in warning) == (True, False)


async def test_agent_gets_no_name_from_our_variables(runtime, desk):
    clerk = desk.clerk()
    await replayed(runtime, lambda: recorded("pay", clerk.run, "Pay"))
    assert clerk.name is None


@pytest.mark.soak
@pytest.mark.parametrize("how", ["text", "events", "node"])
async def test_stream_that_is_left_within_a_response_gets_a_warning(runtime, desk, how):
    async def read():
        agent = desk.agent("clerk")
        if how == "text":
            async with agent.run_stream("Go") as result:
                async for text in result.stream_text(delta=True, debounce_by=None):
                    return text
        if how == "events":
            async with agent.run_stream_events("Go") as stream:
                async for event in stream:
                    return event.part.content
        async with agent.iter("Go") as run:
            async for node in run:
                if Agent.is_model_request_node(node):
                    async with node.stream(run.ctx) as events:
                        async for event in events:
                            return event.part.content
        return None

    async def handle():
        seen.append(await recorded("read", read))
        return await desk.write()

    seen = []
    _, warnings = await replayed(runtime, handle)
    assert warnings == ["a replay repeats model: its reader has stopped before its end"]
    assert (seen, desk.calls.finished) == (["cle"] * 2, {"clerk": 2, "writer": 1})


@pytest.mark.soak
@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("slow", ["model", "tool", "stream"])
async def test_timeout_expires_again_in_a_replay(runtime, desk, slow, is_inside):
    begun = []

    async def hang():
        begun.append(slow)
        await asyncio.sleep(0 if begun[1:] else 60)

    async def run():
        if slow == "tool":
            return await desk.agent("a", "pay", tools=[desk.tool("pay", hang)]).run("Go")
        if slow == "model":
            return await desk.agent("a", before=hang).run("Go")
        async with desk.agent("a", before=hang).run_stream("Go") as result:
            return await result.get_output()

    async def handle():
        await desk.write()
        with pytest.raises(TimeoutError):
            await (
                recorded("try", lambda: asyncio.wait_for(run(), 1))
                if is_inside
                else asyncio.wait_for(recorded("try", run), 1)
            )
        return await desk.write()

    assert (await replayed(runtime, handle), begun) == (("writer: ['Go']", []), [slow])
