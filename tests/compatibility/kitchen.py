"""What release 0.6.0 has added to stored data. One release runs ``begin`` and crashes, and another runs ``finish``.

Arguments: that function's name, a store's URL, and the cluster's name. It prints the version of zmqagents, and
``finish`` also prints the users of the turns that were reported.
"""

import asyncio
import os
import sys

from autogen_core import (
    AgentId,
    DefaultInterventionHandler,
    MessageContext,
    RoutedAgent,
    event,
    rpc,
    type_subscription,
)
from pydantic import BaseModel
from pydantic_ai import Agent, RunContext, Tool
from pydantic_ai.messages import ModelResponse, TextPart, ThinkingPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.ui import StateDeps

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.histories import outlines
from tests.unit.runtime.durable.steps.model_responses import REQUESTS
from zmqagents import User, ZmqAgentRuntime, __version__, patched, step, wait_for_signal
from zmqagents.conversations import Conversation, TurnEnded, host

ANN = User("ann", ["cooks"])
REPLIES = ("chat parsed", "chat without required fields", "messages parsed")  # no earlier release stores these whole
ended = asyncio.Queue()
requested = []


class Chef(RoutedAgent):
    """A message names a workflow."""

    has_patch = True

    def __init__(self):
        super().__init__("Runs workflows")

    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> bool:
        return await getattr(self, message)()

    async def seasoning(self):
        is_patched = self.has_patch and await patched("pepper")
        await step("pepper" if is_patched else "salt", int)
        await wait_for_signal("go")
        return is_patched

    async def sdk_replies(self):
        async def request(name):
            requested.append(name)
            return await REQUESTS[name]()

        replies = [await step(name, request, name) for name in REPLIES]
        await wait_for_signal("go")
        return replies == [await REQUESTS[name]() for name in REPLIES]


@type_subscription("turns")
class Listener(RoutedAgent):
    def __init__(self):
        super().__init__("Hears of the ends of turns")

    @event
    async def on_end(self, message: TurnEnded, ctx: MessageContext) -> None:
        ended.put_nowait(message)


class Outage(DefaultInterventionHandler):
    """Keeps the reports of turns pending."""

    async def on_publish(self, message, *, message_context):
        raise ConnectionError


class Pot(BaseModel):
    items: list[str] = []


def cook():
    """Its model calls the tool that the message names."""

    def respond(messages, info):
        last = messages[-1].parts[-1]
        if last.part_kind == "user-prompt":
            return ModelResponse([ThinkingPart("Hmm"), TextPart("One moment."), ToolCallPart(last.content)])
        return ModelResponse([TextPart("Done.")])

    def add(ctx: RunContext):
        ctx.deps.state.items.append(ctx.tool_name)
        return " ".join(ctx.deps.state.items)

    tools = [Tool(add, name="salt"), Tool(add, name="wine", requires_approval=True)]
    return Agent(FunctionModel(respond), deps_type=StateDeps[Pot], tools=tools)


def chef(key):
    return AgentId("chef", key)


async def begin(runtime):
    for name, workflow in {"before": "seasoning", "after": "seasoning", "replies": "sdk_replies"}.items():
        Chef.has_patch = name != "before"
        await until_waiting(await runtime.submit(workflow, chef(name), job_id=name), "go")

    chat = Conversation(runtime, "cook", "soup")
    await (await chat.submit("salt", turn_id="salt", user=ANN, context={"state": {"items": ["rice"]}})).result()
    await (await chat.submit("wine", turn_id="wine", user=ANN)).result()


async def finish(runtime):
    for name, expected in {"before": False, "after": True, "replies": True}.items():
        job = runtime.job(chef(name), name)
        await job.signal("go")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == (expected, ()), (name, outcome)
    assert not requested

    events = {one.turn_id: one for one in [await ended.get(), await ended.get()]}
    assert (events["salt"].outcome, events["salt"].requests) == ("succeeded", ()), events
    [request] = events["wine"].requests

    chat = Conversation(runtime, "cook", "soup")
    salted = ["(Hmm)", "One moment.", "salt: rice salt", "Done."]
    assert await outlines(chat) == [salted, ["(Hmm)", "One moment."]], await outlines(chat)
    assert await chat.shared_state() == {"items": ["rice", "salt"]}
    await (await chat.submit(answers={request.id: True}, user=ANN)).result()
    assert await chat.shared_state() == {"items": ["rice", "salt", "wine"]}
    first, _, last = await outlines(chat)
    assert (first, last) == (salted, ["wine: rice salt wine", "Done."]), (first, last)
    print(*(one.user and (one.user.id, *one.user.groups) for one in events.values()))  # noqa: T201


async def main(half, url, cluster):
    place = {"cluster": cluster, "discovery": "none", "listen": "loopback", "state": url}
    runtime = ZmqAgentRuntime(always_replay=True, intervention_handlers=[Outage()] if half == "begin" else [], **place)
    await Chef.register(runtime, "chef", Chef)
    await Listener.register(runtime, "listener", Listener)
    await host(runtime, cook(), name="cook", shared_state=["items"], reasoning=True, publish_to="turns")
    await runtime.start()
    await {"begin": begin, "finish": finish}[half](runtime)
    print(__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
