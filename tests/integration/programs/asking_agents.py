"""Takes one turn with agents that ask from within code that is a step since 0.4.0.

Its argument is the store. It starts a conversation, or else answers its requests, and prints the results.
"""

import asyncio
import json
import sys
import uuid
from typing import Any

from agent_framework import FunctionExecutor, Message, WorkflowBuilder, WorkflowContext
from autogen_agentchat.agents import AssistantAgent, UserProxyAgent
from autogen_agentchat.teams import SelectorGroupChat
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient

from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, ask, host

calls = []


class Model(ReplayChatCompletionClient):
    async def create(self, messages, **_):
        prompt = messages[0].content
        calls.append(prompt if prompt in ("first", "second") else "selector")
        if calls[-1] == "selector":
            prompt = next((name for name in ("first", "second") if f"{name}: {name}" not in prompt), "person")
        return CreateResult(finish_reason="stop", content=prompt, usage=RequestUsage(0, 0), cached=False)


def team():
    async def read_input(prompt, token):
        return await ask("Well?")

    shared = Model([])
    members = [AssistantAgent(name, shared, system_message=name) for name in ("first", "second")]
    return SelectorGroupChat([*members, UserProxyAgent("person", input_func=read_input)], shared, max_turns=3)


def workflow():
    async def book(messages: list[Message], context: WorkflowContext[Any, str]) -> None:
        await context.yield_output(await ask("Book it?"))

    only = FunctionExecutor(book)
    return WorkflowBuilder(name="booking", start_executor=only, output_from=[only]).build().as_agent()


async def main(store):
    responses = {}
    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", listen="loopback", state=store) as runtime:
        for build in (team, workflow):
            await host(runtime, build, name=build.__name__)
            chat = Conversation(runtime, build.__name__, "ann")
            answers = {request.id: "Yes" for request in await chat.pending()}
            response = await (await (chat.answer(answers) if answers else chat.submit("Go"))).result()
            responses[build.__name__] = [response.text, *(request.text for request in response.requests)]
    sys.stdout.write(json.dumps({"calls": calls, **responses}))


asyncio.run(main(sys.argv[1]))
