"""Turns that have called a local agent, and have paused.

A replay repeats that agent if release 0.12.0 has paused the turn, or if a graph has called a graph.
"""

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.chats import installed
from tests.differential.location.frameworks import build
from zmqagents import step
from zmqagents.conversations import Conversation, FunctionAdapter, ask, host

RELEASES = ("0.11.0", "0.12.0")

FRAMEWORKS = installed("pydantic_ai", "agentchat", "openai_agents", "agent_framework", "langgraph")
events = []


async def pay() -> str:
    """Pay for the draft."""
    events.append("paid")
    return "paid"


async def confirm() -> str:
    """Ask the user."""
    events.append(f"confirmed: {await ask('Sure?')}")
    return "confirmed"


class Writer(RoutedAgent):
    """Runs an agent of the framework that is its key. Its model writes another draft after the upgrade."""

    def __init__(self, draft):
        super().__init__("Writes")
        self._draft = draft

    @rpc
    async def on_tool(self, message: str, ctx: MessageContext) -> str:
        result = await build(self.id.key, {"pay": pay, "confirm": confirm}[message], self._draft)[1]()
        return "first" if "first draft" in repr(result) + str(result) else "later"


async def host_callers(runtime, framework):
    """Returns their conversations by the kind of caller."""

    async def write(tool):
        return await runtime.send_message(tool, AgentId("writer", framework))

    async def function(_text):
        draft = await write("pay")
        await step("note", events.append, "noted")
        await ask("Publish?")
        events.append(f"published: {draft}")
        return "Done"

    async def delegate() -> str:
        """Have a draft written."""
        draft = await write("pay")
        await ask("Publish?")
        events.append(f"published: {draft}")
        return "published"

    kinds = ["tool"]
    await host(runtime, build(framework, delegate, "Done")[0], name=f"{framework}_tool")
    if framework != "langgraph":
        kinds += ["function", "callee_asks"]
        await host(runtime, function, name=f"{framework}_function", adapter=FunctionAdapter)
        await host(runtime, lambda _: write("confirm"), name=f"{framework}_callee_asks", adapter=FunctionAdapter)
    return {kind: Conversation(runtime, f"{framework}_{kind}", "ann") for kind in kinds}


async def start(scene, draft):
    runtime = scene.runtime()
    await Writer.register(runtime, "writer", lambda: Writer(draft))
    chats = {framework: await host_callers(runtime, framework) for framework in FRAMEWORKS}
    await runtime.start()
    return chats


async def begin(scene):
    for chats in (await start(scene, "first draft")).values():
        for chat in chats.values():
            assert (await (await chat.submit("Go")).result()).requests


async def events_of_answer(chat):
    events.clear()
    response = await (await chat.answer({request.id: "yes" for request in await chat.pending()})).result()
    assert not response.requests
    return list(events)


async def finish(scene):
    for framework, chats in (await start(scene, "second draft")).items():
        is_repeated = framework == "langgraph" or scene.release == "0.12.0"
        published = ["paid", "published: later"] if is_repeated else ["published: first"]
        for kind, chat in chats.items():
            expected = ["confirmed: yes"] if kind == "callee_asks" else published
            assert await events_of_answer(chat) == expected, (framework, kind)
