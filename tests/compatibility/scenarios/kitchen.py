"""Patches, SDK replies, turns' messages, shared state and pending reports."""

import asyncio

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
from zmqagents import User, patched, step, wait_for_signal
from zmqagents.conversations import Conversation, TurnEnded, host

RELEASES = ("0.6.0",)

ANN = User("ann", ["cooks"])
REPLIES = ("chat parsed", "chat without required fields", "messages parsed")  # ordinary serialization would lose parts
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
    def __init__(self, ended):
        super().__init__("Hears of the ends of turns")
        self._ended = ended

    @event
    async def on_end(self, message: TurnEnded, ctx: MessageContext) -> None:
        self._ended.put_nowait(message)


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


async def start(scene, ended=None, **settings):
    runtime = scene.runtime(always_replay=True, **settings)
    await Chef.register(runtime, "chef", Chef)
    await Listener.register(runtime, "listener", lambda: Listener(ended))
    await host(runtime, cook(), name="cook", shared_state=["items"], reasoning=True, publish_to="turns")
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene, intervention_handlers=[Outage()])
    for name, workflow in {"before": "seasoning", "after": "seasoning", "replies": "sdk_replies"}.items():
        Chef.has_patch = name != "before"
        await until_waiting(await runtime.submit(workflow, chef(name), job_id=name), "go")

    chat = Conversation(runtime, "cook", "soup")
    await (await chat.submit("salt", turn_id="salt", user=ANN, context={"state": {"items": ["rice"]}})).result()
    await (await chat.submit("wine", turn_id="wine", user=ANN)).result()


async def finish(scene):
    requested.clear()
    ended = asyncio.Queue()
    runtime = await start(scene, ended)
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
    lacks_user = scene.is_imported and scene.release == "0.6.0"  # its export omits the user of a pending report
    assert [one.user for one in events.values()] == [None if lacks_user else ANN] * 2
