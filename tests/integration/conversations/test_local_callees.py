"""What other handlers in its process share with a caller: its teams, its turn, and the application's blocks."""

import pytest
from autogen_core import AgentId, CancellationToken, MessageContext, RoutedAgent, rpc

from tests.differential.location.frameworks import build
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import current_user, is_replaying, step
from zmqagents.conversations import (
    Conversation,
    TextDelta,
    Usage,
    ask,
    current_context,
    current_turn,
    host,
    tool_call_key,
)

teams = pytest.importorskip("autogen_agentchat.teams")

ONE_AGENT = Usage(20, 2)


@pytest.fixture
async def runtime(wired):
    return await wired.host(state=MemoryRecordStore(RecordData()))


async def chat_with(runtime, tool):
    await host(runtime, lambda: build("agentchat", tool, "Done")[0], name="support")
    return Conversation(runtime, "support", "ann")


async def add_agent(runtime, name, work):
    class Worker(RoutedAgent):
        @rpc
        async def on_text(self, message: str, ctx: MessageContext) -> str:
            return await work(ctx)

    await Worker.register(runtime, name, lambda: Worker(name))


def new_team(runtime=None):
    return teams.RoundRobinGroupChat([build("agentchat", look_up, "Found")[0]], max_turns=1, runtime=runtime)


async def test_hosted_team_on_our_runtime_counts_towards_its_turn(runtime):
    await host(runtime, new_team(runtime), name="team")
    assert (await Conversation(runtime, "team", "ann").send("Go")).usage == ONE_AGENT


@pytest.mark.parametrize("has_token", [False, True])
@pytest.mark.parametrize("is_on_ours", [False, True])
@pytest.mark.parametrize("owner", ["tool", "called agent"])
async def test_team_counts_towards_the_turn_only_if_a_tool_runs_it(runtime, owner, is_on_ours, has_token):
    async def run_team(token):
        await new_team(runtime if is_on_ours else None).run(task="Go", cancellation_token=token if has_token else None)
        return "done"

    async def delegate(cancellation_token: CancellationToken) -> str:
        """Have a team work."""
        if owner == "tool":
            return await run_team(cancellation_token)
        return await runtime.send_message("Go", AgentId("owner", "default"), cancellation_token=cancellation_token)

    await add_agent(runtime, "owner", lambda ctx: run_team(ctx.cancellation_token))
    chat = await chat_with(runtime, delegate)
    response = await chat.send("Go")
    assert [one.result for entry in await chat.history() for one in entry.messages if one.has_result] == ["done"]
    assert response.usage == (ONE_AGENT + ONE_AGENT if owner == "tool" else ONE_AGENT)


@pytest.mark.parametrize("recipient", ["payments", "relay"])
async def test_local_agent_that_runs_a_tool_can_ask_and_has_the_tools_key(runtime, recipient):
    keys, paid = set(), []

    async def pay(ctx):
        keys.add(tool_call_key())
        if await ask("Pay?", kind="approval"):
            paid.append(current_turn().conversation)
        return "paid"

    async def delegate() -> str:
        """Pay."""
        keys.add(tool_call_key())
        return await runtime.send_message("Pay", AgentId(recipient, "default"))

    await add_agent(runtime, "payments", pay)
    await add_agent(runtime, "relay", lambda ctx: runtime.send_message("Pay", AgentId("payments", "default")))
    chat = await chat_with(runtime, delegate)
    [request] = (await (await chat.submit("Go")).result()).requests
    response = await (await chat.submit(answers={request.id: True})).result()
    assert (request.tool_call_id, response.text, paid, len(keys)) == ("delegate", "Done", ["ann"], 1)


async def test_local_agent_can_emit_to_its_callers_turn_and_take_steps(runtime):
    async def work(ctx):
        await current_context().emit(TextDelta("Working", "worker"))
        return await step("look up", lambda: f"{current_user()} {is_replaying()}")

    async def delegate() -> str:
        """Have an agent work."""
        return await runtime.send_message("Go", AgentId("worker", "default"))

    await add_agent(runtime, "worker", work)
    chat = await chat_with(runtime, delegate)
    turn = await chat.submit("Go", user="ann")
    await turn.result()
    messages = [one for entry in await chat.history() for one in entry.messages]
    assert [one.text or one.result for one in messages] == ["ann False", "Working", "Done"]


async def look_up() -> str:
    """Look something up."""
    return "found"
