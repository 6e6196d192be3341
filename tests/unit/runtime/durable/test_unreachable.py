"""A caller and a host that both reach a third process, but not each other."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest
from autogen_core.exceptions import UndeliverableException

from tests.support.clusters import eventually, joined_peers, node_of
from tests.unit.runtime.durable.books import NOTES, Book, Note
from tests.unit.runtime.durable.workers import WORKER, Work, Worker, gates, started
from zmqagents import CallTimeoutError, StateError

SEND_TIMEOUT_S = 20.0


def now_s():
    return asyncio.get_running_loop().time()


@pytest.fixture
def start_apart(wired, start_host):
    async def start(*, witness_has_store=False, caller_has_store=False):
        host = await start_host(Worker, Book, instance_id="host")
        await (start_host(Mute) if witness_has_store else wired.host())
        settings = {"send_timeout_s": SEND_TIMEOUT_S, "instance_id": "caller"}
        caller = await (start_host(Mute, **settings) if caller_has_store else wired.host(**settings))
        await eventually(lambda: joined_peers(host) == joined_peers(caller) == 2)
        pair = node_of(host).node_id, node_of(caller).node_id

        async def cut():
            wired.hub.cut(*pair)
            await asyncio.sleep(1)  # so that nothing is sent into the dead connection

        return SimpleNamespace(host=host, caller=caller, cut=cut, heal=lambda: wired.hub.heal(*pair))

    return start


class Mute(Worker):
    """Gives a process the store."""


async def stream(caller):
    async with caller.stream(Work("w", parts=1), WORKER) as parts:
        return [part async for part in parts]


REQUESTS = {
    "call": lambda caller: caller.send_message(Work("w"), WORKER),
    "stream": stream,
    "submit": lambda caller: caller.submit(Work("w"), WORKER),
    "remind": lambda caller: caller.remind(WORKER, Work("w")),
}


@pytest.mark.parametrize("kind", REQUESTS)
async def test_request_fails_unexecuted_after_the_send_timeout(start_apart, kind, caplog):
    apart = await start_apart()
    await apart.cut()
    began_s = now_s()
    with pytest.raises(UndeliverableException, match=r"host \(.*run a forwarder") as raised:
        await asyncio.wait_for(REQUESTS[kind](apart.caller), 2 * SEND_TIMEOUT_S)
    assert raised.value.executed is False
    assert now_s() - began_s >= SEND_TIMEOUT_S
    assert caplog.text.count("Messages are waiting: host (") == 1
    apart.heal()
    assert await apart.caller.send_message(Work("later"), WORKER) == "LATER"
    assert started == ["later"]


@pytest.mark.parametrize("kind", REQUESTS)
async def test_request_outlasts_a_shorter_partition(start_apart, kind):
    apart = await start_apart()
    await apart.cut()
    asyncio.get_running_loop().call_later(SEND_TIMEOUT_S / 2, apart.heal)
    await REQUESTS[kind](apart.caller)
    await eventually(lambda: started == ["w"])


async def test_deadline_names_the_missing_connection(start_apart):
    apart = await start_apart()
    await apart.cut()
    with pytest.raises(CallTimeoutError, match="run a forwarder"):
        await apart.caller.send_message(Work("w"), WORKER, timeout_s=SEND_TIMEOUT_S / 2)


async def test_result_fails_and_leaves_the_job_running(start_apart):
    apart = await start_apart()
    job = await apart.caller.submit(Work("w", gate="g"), WORKER)
    await apart.cut()
    with pytest.raises(UndeliverableException, match=r"run a forwarder.*may be running") as raised:
        await asyncio.wait_for(job.result(), 2 * SEND_TIMEOUT_S)
    assert raised.value.executed is None
    gates["g"].set()
    apart.heal()
    await eventually(lambda: not node_of(apart.caller).is_cut_off(node_of(apart.host).node_id))
    assert (await job.result(), started) == ("W", ["w"])


async def test_result_is_read_from_the_callers_own_store(start_apart):
    apart = await start_apart(caller_has_store=True)
    job = await apart.caller.submit(Work("w", gate="g"), WORKER)
    await apart.cut()
    asyncio.get_running_loop().call_later(2 * SEND_TIMEOUT_S, gates["g"].set)
    assert await asyncio.wait_for(job.result(), 3 * SEND_TIMEOUT_S) == "W"


async def test_plain_event_becomes_a_dead_letter(start_apart):
    apart = await start_apart()
    await apart.cut()
    await apart.caller.publish_message(Note(1), NOTES)
    await eventually(lambda: apart.caller.dead_letters_count == 1, 2 * SEND_TIMEOUT_S)
    assert started == []


@pytest.mark.parametrize("has_store", ["witness_has_store", "caller_has_store"])
async def test_durable_events_are_delivered_from_the_store_in_order(start_apart, has_store):
    apart = await start_apart(**{has_store: True})
    await apart.cut()
    for number in range(3):
        await apart.caller.publish_message(Note(number), NOTES, durable=True)
    await eventually(lambda: len(started) == 3, 4 * SEND_TIMEOUT_S)
    assert (started, apart.caller.dead_letters_count) == ([0, 1, 2], 0)


@pytest.mark.parametrize("has_store", ["witness_has_store", "caller_has_store"])
@pytest.mark.parametrize("timeouts", [0.5, 1.1, 2.2])
async def test_durable_events_keep_their_order_through_a_partition(start_apart, has_store, timeouts):
    apart = await start_apart(**{has_store: True})
    await apart.cut()
    asyncio.get_running_loop().call_later(timeouts * SEND_TIMEOUT_S, apart.heal)
    numbers = list(range(int(timeouts * SEND_TIMEOUT_S) + 10))
    for number in numbers:
        await apart.caller.publish_message(Note(number), NOTES, durable=True)
        await asyncio.sleep(1)
    await eventually(lambda: len(started) >= len(numbers), 2 * SEND_TIMEOUT_S)
    assert started == numbers


async def test_plain_event_behind_a_durable_one_has_its_own_timeout(start_apart):
    apart = await start_apart(witness_has_store=True)
    await apart.cut()
    await apart.caller.publish_message(Note(1), NOTES, durable=True)
    await asyncio.sleep(SEND_TIMEOUT_S - 1)
    await apart.caller.publish_message(Note(2), NOTES)
    await asyncio.sleep(SEND_TIMEOUT_S - 5)
    apart.heal()
    await eventually(lambda: started == [1, 2])


async def test_durable_event_is_refused_if_no_store_can_be_reached(start_apart):
    apart = await start_apart()
    await apart.cut()
    with pytest.raises(StateError, match="run a forwarder"):
        await asyncio.wait_for(apart.caller.publish_message(Note(1), NOTES, durable=True), 2 * SEND_TIMEOUT_S)


async def test_statistics_name_the_other_process(start_apart):
    apart = await start_apart()
    await apart.cut()
    await asyncio.sleep(10)
    assert ((await apart.caller.stats()).unreachable, (await apart.host.stats()).unreachable) == (["host"], ["caller"])
