"""A graceful stop waits for the ``close`` of the agents that it has dropped, but not forever."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import eventually
from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import concurrency

ANN = AgentId("sandbox", "ann")


@concurrency(per_agent=1)
class Sandbox(RoutedAgent):
    def __init__(self, log, close_s):
        super().__init__("Takes a while to close")
        self.log = log
        self.close_s = close_s
        self.runs = 0

    @rpc
    async def run(self, message: int, ctx: MessageContext) -> int:
        self.runs += 1
        if message < 0 and not self.log:
            raise ConnectionError
        return self.runs

    async def save_state(self):
        return {"runs": self.runs}

    async def load_state(self, state):
        self.runs = state["runs"]

    async def close(self):
        self.log.append("closing")
        await asyncio.sleep(self.close_s)
        self.log.append("closed")


async def start_host(wired, log, close_s, **settings):
    runtime = await wired.host(drain_timeout_s=10, **settings)
    await Sandbox.register(runtime, "sandbox", lambda: Sandbox(log, close_s))
    return runtime


async def roll_back(wired, log, close_s):
    runtime = await start_host(wired, log, close_s, state=MemoryRecordStore(RecordData()))
    await runtime.submit(-1, ANN)
    await eventually(lambda: log == ["closing"])
    return runtime


@pytest.mark.parametrize("turns", [1, 2, 8])
async def test_stop_waits_for_an_agent_that_is_dropped_just_after_its_handover(wired, caplog, turns):
    log = []
    old = await start_host(wired, log, 2)
    await old.send_message(0, ANN)
    await start_host(wired, [], 0)
    await old.wait_for_agents("sandbox", 2)
    driver = lifecycle_of(old).running.driver
    perform = driver.perform

    def perform_later(left=turns):
        """Wake the drain before the node's effects are performed."""
        if left and any(type(effect).__name__ == "Evicted" for effect in driver.node.effects):
            driver.changed()
            driver.loop.call_soon(perform_later, left - 1)
        else:
            perform()

    driver.perform = perform_later
    await old.stop()
    assert log == ["closing", "closed"]
    assert caplog.messages == []


async def test_stop_waits_for_an_agent_that_was_rolled_back(wired):
    log = []
    runtime = await roll_back(wired, log, 5)
    await runtime.stop()
    assert log == ["closing", "closed"]


async def test_next_instance_does_not_wait(wired):
    log = []
    runtime = await roll_back(wired, log, 5)
    await runtime.send_message(0, ANN)
    assert log == ["closing"]


async def test_stop_gives_up_on_a_close_that_outlasts_the_drain(wired, caplog):
    log = []
    runtime = await roll_back(wired, log, 60)
    await runtime.stop()
    assert log == ["closing"]
    assert "close() of 1 agent, such as 'sandbox/ann', was still running" in caplog.text
    await eventually(lambda: "closed" in log, 60)
