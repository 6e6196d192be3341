"""A host frees a call's message without a garbage collection, which large payloads don't trigger."""

import asyncio
import gc
from dataclasses import dataclass
from weakref import WeakSet

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from zmqagents import concurrency, placement

alive = WeakSet()


@dataclass(eq=False)
class Negative:
    is_damaged: bool

    def __post_init__(self):
        alive.add(self)


@placement("least_loaded")
@concurrency(per_process=1)
class Darkroom(RoutedAgent):
    def __init__(self):
        super().__init__("Develops pictures")

    @rpc
    async def on_negative(self, message: Negative, ctx: MessageContext) -> str:
        await asyncio.sleep(1)
        if message.is_damaged:
            raise ValueError("damaged")
        return self.runtime.config.instance_id


class Studio(RoutedAgent):
    def __init__(self):
        super().__init__("Takes pictures")

    @rpc
    async def on_order(self, message: int, ctx: MessageContext) -> None:
        token = ctx.cancellation_token
        await token.link_future(asyncio.ensure_future(asyncio.sleep(1, Negative(is_damaged=False))))  # as tools do
        if message:
            await self.send_message(message - 1, AgentId("studio", str(message)), cancellation_token=token)


@pytest.fixture(autouse=True)
def _without_collections():
    alive.clear()
    gc.disable()
    yield
    gc.enable()


def send_batch(caller, message):
    calls = [caller.send_message(message, AgentId("darkroom", "1")) for _ in range(10)]
    return asyncio.gather(*calls, return_exceptions=True)


async def test_host_frees_the_calls_that_it_has_passed_on(wired):
    await wired.host(Darkroom)
    batch = send_batch(await wired.host(), sent := Negative(is_damaged=False))
    await eventually(lambda: len(alive) == 11)
    await wired.host(Darkroom, instance_id="late")
    assert "late" in await batch
    await eventually(lambda: set(alive) == {sent})


async def test_host_frees_the_calls_whose_handlers_have_raised(wired):
    await wired.host(Darkroom)
    errors = await send_batch(await wired.host(), sent := Negative(is_damaged=True))
    assert {type(error) for error in errors} == {ValueError}
    await eventually(lambda: set(alive) == {sent})


@pytest.mark.parametrize("nested_calls", [0, 2])
async def test_local_call_frees_the_results_that_were_linked_to_its_token(wired, nested_calls):
    runtime = await wired.host(Studio)
    await runtime.send_message(nested_calls, AgentId("studio", "front"))
    await eventually(lambda: not alive)
