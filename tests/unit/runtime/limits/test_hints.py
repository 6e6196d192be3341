"""A worker says once why further hosts don't have the expected effect, and is silent for correct programs."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.mistakes import IDLE_HOSTS, messages_named
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents import concurrency, placement, wait_for_signal

SLOW_BEATS = {"heartbeat_s": 1, "zmtp_heartbeat_s": 0.75}


class Greeter(RoutedAgent):
    def __init__(self):
        super().__init__("Greets")

    @rpc
    async def on_seconds(self, message: int, ctx: MessageContext) -> None:
        await asyncio.sleep(message)

    @rpc
    async def on_signal_name(self, message: str, ctx: MessageContext) -> None:
        await wait_for_signal(message)


def greeter(decorate):
    return decorate(type("Greeter", (Greeter,), {}))


async def add_hosts(wired, count, cls=Greeter, **settings):
    runtimes = [await wired.host(**SLOW_BEATS, **settings) for _ in range(count)]
    for runtime in runtimes:
        await cls.register(runtime, "greeter", cls)
    await asyncio.sleep(1)
    return runtimes


async def chat(runtime, keys, turns=4):
    async def user(key):
        for _ in range(turns):
            await runtime.send_message(4, AgentId("greeter", key))

    await asyncio.gather(*map(user, keys))


async def test_one_busy_key_is_named_once(wired, caplog):
    [first, _] = await add_hosts(wired, 2)
    await chat(first, ["default"] * 8, turns=7)
    [warning] = caplog.messages
    assert messages_named(caplog, IDLE_HOSTS) == [warning]
    assert "'greeter' too, but can't take any of this one's load: all its messages are for one key" in warning
    assert "@concurrency(movable=False) silences" in warning


@pytest.mark.parametrize(
    ("hosts", "cls", "keys", "turns"),
    [
        pytest.param(2, greeter(concurrency(movable=False)), ["default"] * 8, 4, id="silenced"),
        pytest.param(2, greeter(placement("least_loaded")), ["default"] * 20, 4, id="stateless"),
        pytest.param(2, Greeter, list(map(str, range(30))), 4, id="a key for each user"),
        pytest.param(2, Greeter, ["default"] * 8 + list(map(str, range(20))), 4, id="one of many keys"),
        pytest.param(2, Greeter, ["default"] * 7, 4, id="little load"),
        pytest.param(2, Greeter, ["default"] * 8, 2, id="a burst"),
        pytest.param(1, Greeter, ["default"] * 8, 4, id="one host"),
    ],
)
async def test_correct_program_gets_no_warning(wired, caplog, hosts, cls, keys, turns):
    [first, *_] = await add_hosts(wired, hosts, cls)
    await chat(first, keys, turns)
    assert caplog.messages == []


async def test_jobs_that_wait_for_a_signal_are_no_load(wired, caplog):
    [first, _] = await add_hosts(wired, 2, state=MemoryRecordStore(RecordData()))
    for _ in range(10):
        await first.submit("approval", AgentId("greeter", "default"))
    await asyncio.sleep(15)
    assert caplog.messages == []
