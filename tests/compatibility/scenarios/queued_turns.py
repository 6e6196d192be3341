"""A queued turn from Python sets a graph's state. Releases before 0.5.0 don't mark it as trusted."""

import asyncio

import pytest
from langgraph.graph import START, StateGraph

from tests.integration.http.invoicing import DATA, Support, describe
from zmqagents.conversations import Conversation, host

RELEASES = ("0.3.0", "0.4.0", "0.5.0")


async def start(scene, **options):
    async def hold(state):
        if scene.half == "begin":
            await asyncio.Event().wait()

    runtime = scene.runtime()
    graph = StateGraph(Support).add_sequence([hold, describe]).add_edge(START, "hold").compile()
    await host(runtime, graph, name="support", **options)
    await runtime.start()
    return runtime, Conversation(runtime, "support", "python")


async def begin(scene):
    _, chat = await start(scene)
    await chat.submit("Wait", turn_id="m1")
    await chat.submit("Hi", data=DATA, turn_id="m2")


async def finish(scene):
    runtime, chat = await start(scene)
    assert (await chat.turn("m1").result()).text == "None None Wait"
    if scene.is_from_before("0.5.0"):
        with pytest.raises(ValueError, match=r"\['customer', 'language'\].*input_keys="):
            await chat.turn("m2").result()
        await runtime.stop()
        _, chat = await start(scene, input_keys=list(DATA))
        await chat.turn("m2").retry()
    assert (await chat.turn("m2").result()).text == "2 es Hi"
