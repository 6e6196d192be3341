"""Tool keys, imported chats, citations and arrays."""

from contextlib import suppress
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from pydantic_ai import Agent
from pydantic_ai.messages import ModelRequest, ModelResponse, TextPart, ToolCallPart, UserPromptPart
from pydantic_ai.models.function import FunctionModel

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.conformance.script import Log
from zmqagents import step, wait_for_signal
from zmqagents.conversations import (
    Citation,
    Conversation,
    FunctionAdapter,
    TurnResponse,
    at_most_once,
    host,
    tool_call_key,
)

RELEASES = ("0.9.0",)

current = SimpleNamespace(half="")


def log_of(name):
    return Log(Log.folder / name)


# -- tool keys, and a tool that has begun --------------------------------------------------------------------------


async def respond(messages, _info):
    """Call the tool that the user names; otherwise, repeat all that the user has said."""
    last = messages[-1].parts[-1].content
    if last in ("pay", "mail"):
        return ModelResponse([ToolCallPart(last, {})])
    said = [part.content for message in messages for part in message.parts if isinstance(part, UserPromptPart)]
    return ModelResponse([TextPart(" ".join(said))])


async def pay():
    log_of("pay").add(tool_call_key())
    if current.half == "begin":
        raise ConnectionError("the bank has hung up")
    return "paid"


@at_most_once
async def mail():
    log_of("mail").add(current.half)
    raise ConnectionError("the mail server has hung up")


async def begin_tools(runtime):
    for name in ("pay", "mail"):
        submitted = await Conversation(runtime, "clerk", name).submit(name, turn_id="t1")
        with suppress(ConnectionError):
            await submitted.result()
        assert (await submitted.status()).state == "failed"


async def finish_tools(runtime):
    for name in ("pay", "mail"):
        failed = Conversation(runtime, "clerk", name).turn("t1")
        await failed.retry()
        assert (await failed.result()).text == name
    keys = log_of("pay").lines()
    assert keys == keys[:1] * 2, keys
    assert log_of("mail").lines() == ["begin"]


# -- imported chats, and citations ---------------------------------------------------------------------------------

SOURCES = (Citation("Returns", "https://example.com/returns"), Citation("Handbook", None))


async def cite(text):
    return TurnResponse(text, citations=SOURCES)


async def begin_chats(runtime):
    old = [ModelRequest([UserPromptPart("old")]), ModelResponse([TextPart("Noted")])]
    assert await Conversation(runtime, "clerk", "imported").import_messages(old)
    await Conversation(runtime, "guide", "ann").send("Teapots")


async def finish_chats(runtime):
    imported = Conversation(runtime, "clerk", "imported")
    assert (await imported.send("new")).text == "old new"
    assert [entry.text for entry in await imported.history()] == ["old", "Noted", "new", "old new"]
    assert (await Conversation(runtime, "guide", "ann").history())[-1].citations == SOURCES


# -- arrays, in a job's message and in a step's arguments and result -----------------------------------------------

DARKROOM = AgentId("darkroom", "ann")
PIXELS = (np.arange(400 * 400) % 251).astype(np.uint16).reshape(400, 400)


@dataclass
class Frame:
    pixels: np.ndarray


async def mirror(frame):
    log_of("mirror").add(current.half)
    return Frame(frame.pixels[:, ::-1].copy())


class Darkroom(RoutedAgent):
    @rpc
    async def on_frame(self, message: Frame, ctx: MessageContext) -> Frame:
        mirrored = await step("mirror", mirror, message)
        await wait_for_signal("go")
        return Frame(mirrored.pixels + message.pixels)


async def begin_frames(runtime):
    await until_waiting(await runtime.submit(Frame(PIXELS), DARKROOM, job_id="f1"), "go")


async def finish_frames(runtime):
    job = runtime.job(DARKROOM, "f1")
    await job.signal("go")
    np.testing.assert_array_equal((await job.result()).pixels, PIXELS[:, ::-1] + PIXELS, strict=True)
    assert ((await job.status()).warnings, log_of("mirror").lines()) == ((), ["begin"])


async def start(scene):
    current.half, Log.folder = scene.half, scene.folder
    runtime = scene.runtime()
    await Darkroom.register(runtime, "darkroom", lambda: Darkroom("Mirrors a frame"))
    await host(runtime, Agent(FunctionModel(respond), tools=[pay, mail]), name="clerk")
    await host(runtime, cite, name="guide", adapter=FunctionAdapter)
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    await begin_tools(runtime)
    await begin_chats(runtime)
    await begin_frames(runtime)


async def finish(scene):
    runtime = await start(scene)
    await finish_tools(runtime)
    await finish_chats(runtime)
    await finish_frames(runtime)
