"""Scripted agents of OpenAI's Agents SDK."""

import asyncio
import uuid

import agents
from agents import Agent, RunContextWrapper, Runner, function_tool

from tests.integration.conversations.functions.stories import Calls
from tests.support.openai_provider import Provider, call
from zmqagents import wait_for_signal
from zmqagents.conversations import recorded

agents.set_tracing_disabled(disabled=True)


class Desk:
    def __init__(self):
        self.provider, self.calls = Provider(), Calls()

    def agent(self, name, *replies, **fields):
        """Gives these replies one by one for each message, and then says its name and all that it has read."""

        async def respond(request):
            items = request["input"]
            asked = max(index for index, item in enumerate(items) if item.get("role") == "user")
            done = {item["call_id"].split("_")[2] for item in items[asked:] if f"_{name}_" in item.get("call_id", "")}
            read = [item.get("output") or item["content"] for item in items if "output" in item or "id" not in item]
            if items[asked]["content"] == "hang":
                await asyncio.Event().wait()
            reply = [*replies, f"{name}: {request.get('instructions') or ''}{read}"][len(done)]
            return f"{name}_{uuid.uuid4().hex}", reply if self.calls.admit(name) else 429

        return Agent(name, model=agents.OpenAIResponsesModel("scripted", self.provider.client(respond)), **fields)

    def tool(self, name, before=lambda: asyncio.sleep(0), **options):
        async def run(ctx: RunContextWrapper):
            await before()
            self.calls.finished[name] += 1
            if ctx.context is not None:
                ctx.context.items.append(name)
            return f"{name} done"

        return function_tool(run, name_override=name, **options)

    def clerk(self, **options):
        return self.agent("clerk", call("pay"), tools=[self.tool("pay", **options)])

    async def close(self):
        await self.provider.close()

    async def run(self, *tools, text="Go", is_streamed=False):
        """Run an agent that calls these tools one by one."""
        clerk = self.agent("clerk", *(call(tool.name) for tool in tools), tools=list(tools))
        if not is_streamed:
            return (await Runner.run(clerk, text)).final_output
        result = Runner.run_streamed(clerk, text)
        async for _ in result.stream_events():
            pass
        return result.final_output

    def hosted(self, tool):
        return self.agent("boss", call(tool.name), tools=[tool])

    async def run_with_approvals(self, cart):
        tools = [self.tool("look"), *(self.tool(name, needs_approval=True) for name in ("pay", "ship"))]
        clerk = self.agent("clerk", call("look"), call("pay"), call("ship"), tools=tools)

        result = await recorded("clerk", Runner.run, clerk, "Go", context=cart)
        while result.interruptions:
            state = result.to_state()
            for request in result.interruptions:
                if await wait_for_signal("approval") is True:
                    state.approve(request)
                else:
                    state.reject(request)
            result = await recorded("clerk", Runner.run, clerk, state)
        return result.final_output
