"""How often a host retains a large content, without any help from the garbage collector."""

import contextvars
import gc
import random
import tracemalloc

import pytest

from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.support.clusters import eventually, within
from zmqagents.conversations import Conversation, File, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

PHOTO = File("image/jpeg", random.Random(1).randbytes(900_000))
BASE64_BYTES = 1_200_000


@pytest.fixture
def trace():
    """A function that begins to trace allocations, and stops the collector."""

    def begin():
        gc.disable()
        tracemalloc.start()

    yield begin
    tracemalloc.stop()
    gc.enable()


def copies():
    """The size of the traced objects, in units of the photo's Base64. Chunks count too, but nothing smaller."""
    sizes = [one.size for one in tracemalloc.take_snapshot().traces]
    return round(sum(size for size in sizes if size > 7_000) / BASE64_BYTES)


async def submit(runtime, name, user, files):
    await within((await Conversation(runtime, name, user).submit("Look", files=files)).result())


async def test_stored_photo_is_held_as_state_and_as_json_although_the_jobs_context_is_retained(there, trace):
    contexts = []

    async def respond(turn):
        contexts.append(contextvars.copy_context())  # as a model client's connection does
        turn.input = type(turn.input)("")  # which this context would retain
        return "A cat"

    await host(there, PlainAgent(respond), adapter=PlainAdapter)
    await submit(there, "plain", "first", [])
    trace()
    await submit(there, "plain", "ann", [PHOTO])
    await eventually(lambda: copies() == 2)


async def test_conversation_that_a_query_has_loaded_holds_its_photo_as_state_and_as_json(cluster, store, trace):
    former, later = [await cluster.host(state=store) for _ in range(2)]
    await host(former, PlainAgent(), adapter=PlainAdapter)
    await submit(former, "plain", "ann", [PHOTO])
    await within(former.close())
    await host(later, PlainAgent(), adapter=PlainAdapter)
    trace()
    assert not await within(Conversation(later, "plain", "ann").pending())
    await eventually(lambda: copies() == 2)
