"""Agents that ask from within a team's input function or a workflow's executor. Those are no steps in release 0.3.0."""

from typing import Any

from autogen_agentchat.agents import AssistantAgent, UserProxyAgent
from autogen_agentchat.teams import SelectorGroupChat
from autogen_core.models import CreateResult, RequestUsage
from autogen_ext.models.replay import ReplayChatCompletionClient

from tests.compatibility.chats import installed
from zmqagents.conversations import Conversation, ask, host

RELEASES = ("0.3.0",)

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
    from agent_framework import FunctionExecutor, Message, WorkflowBuilder, WorkflowContext

    async def book(messages: list[Message], context: WorkflowContext[Any, str]) -> None:
        await context.yield_output(await ask("Book it?"))

    only = FunctionExecutor(book)
    return WorkflowBuilder(name="booking", start_executor=only, output_from=[only]).build().as_agent()


async def start(scene):
    calls.clear()
    runtime = scene.runtime()
    builders = [team, workflow] if installed("agent_framework") else [team]
    for build in builders:
        await host(runtime, build, name=build.__name__)
    await runtime.start()
    return [Conversation(runtime, build.__name__, "ann") for build in builders]


async def begin(scene):
    for chat in await start(scene):
        assert len((await (await chat.submit("Go")).result()).requests) == 1
    assert calls == ["selector", "first", "selector", "second", "selector"]


async def finish(scene):
    for chat in await start(scene):
        [request] = await chat.pending()
        response = await (await chat.answer({request.id: "Yes"})).result()
        assert (response.text, response.requests) == ("Yes", ())
    assert calls == []
