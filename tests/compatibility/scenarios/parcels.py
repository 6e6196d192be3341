"""The digests of steps' arguments, and of what a tool has changed in ``deps``. Release 0.4.0 has its own of both."""

import asyncio
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from pydantic_ai import Agent, RunContext
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

from tests.compatibility.claims import until_waiting
from zmqagents import step, wait_for_signal
from zmqagents.conversations import Conversation, ask, host

RELEASES = ("0.4.0", "0.5.0")

PACKER = AgentId("packer", "ann")
ran = []


@dataclass
class Parcel:
    grams: int
    address: dict[str, str]


def weigh(parcel):
    ran.append("weigh")
    return parcel.grams


class Packer(RoutedAgent):
    def __init__(self, half):
        super().__init__("Weighs parcels")
        self._half = half

    @rpc
    async def on_job(self, message: str, ctx: MessageContext) -> str:
        weights = [1, 2, 3] if self._half == "begin" else [3, 1, 2]  # only the digests can tell which step is which
        found = await asyncio.gather(*(step("weigh", weigh, Parcel(grams, {"city": "Rome"})) for grams in weights))
        await wait_for_signal("go")
        return str(found)


@dataclass
class Van:
    load: list = field(default_factory=lambda: [PurePosixPath("old")])
    """Release 0.4.0 takes a path for an opaque object."""


async def reload(ctx: RunContext):
    ran.append("reload")
    ctx.deps.load = ["new"]
    return "reloaded"


async def depart(ctx: RunContext):
    await ask("Depart?", kind="approval")
    return f"departed with {ctx.deps.load}"


async def respond(messages, _info):
    tools = ["reload", "depart"][len(messages) // 2 :]
    return ModelResponse([ToolCallPart(tools[0], {}) if tools else TextPart(messages[-1].parts[-1].content)])


async def start(scene):
    ran.clear()
    runtime = scene.runtime()
    await Packer.register(runtime, "packer", lambda: Packer(scene.half))
    driver = Agent(FunctionModel(respond), tools=[reload, depart])
    await host(runtime, driver, name="driver", options=lambda _: {"deps": Van()})
    await runtime.start()
    return runtime, Conversation(runtime, "driver", "ann")


async def begin(scene):
    runtime, chat = await start(scene)
    await until_waiting(await runtime.submit("weigh", PACKER, job_id="weigh"), "go")
    assert len((await (await chat.submit("Drive")).result()).requests) == 1


async def finish(scene):
    runtime, chat = await start(scene)
    job = runtime.job(PACKER, "weigh")
    await job.signal("go")
    assert (await job.result(), (await job.status()).warnings) == ("[3, 1, 2]", ())

    [request] = await chat.pending()
    turn = await chat.answer({request.id: True})
    assert ((await turn.result()).text, (await turn.status()).warnings) == ("departed with ['new']", ())
    assert ran == []
