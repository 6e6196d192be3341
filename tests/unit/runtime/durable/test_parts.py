"""The parts of finished jobs stay within their limit, and go with their jobs."""

import asyncio
import gc
import tracemalloc

import pytest
from autogen_core import AgentId

from tests.unit.runtime.durable.workers import Work
from zmqagents.runtime.durable import parts
from zmqagents.runtime.durable.beat import Beat
from zmqagents.runtime.durable.parts import PartBuffer, PartBuffers, PartsRequest

WORKER = AgentId("worker", "a")


def finish(buffers, key, count=1, retention_s=3_600):
    buffer = buffers.open(key, 1)
    for number in range(count):
        buffer.add(("str", "application/json", b'"part %d"' % number))
    buffers.close(key, retention_s)


def count_buffers():
    gc.collect()
    return sum(type(one) is PartBuffer for one in gc.get_objects())


@pytest.mark.parametrize(("jobs", "count"), [(2_000, 1), (100, 200)])
async def test_finished_parts_take_no_more_memory_than_their_limit(monkeypatch, jobs, count):
    monkeypatch.setattr(parts, "MAX_FINISHED_BYTES", 1 << 20)
    buffers = PartBuffers(None, 1 << 20)
    tracemalloc.start()
    try:
        for number in range(jobs):
            finish(buffers, f"message/worker/{number}", count)
            await asyncio.sleep(0)  # the loop removes cancelled timers
        used_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 1 << 18 < used_bytes <= 1 << 20


async def test_parts_go_with_their_job_and_not_before(host, caller, monkeypatch):
    monkeypatch.setattr(parts, "READER_GRACE_S", 0.01)
    before = count_buffers()
    retained = await caller.submit(Work("a", parts=1), WORKER)
    await (await caller.submit(Work("b", parts=1), WORKER, retention_s=0.05)).result()

    await asyncio.sleep(2)  # in virtual time; polling would take a full collection for each count
    assert count_buffers() == before + 1
    assert [part.message async for part in retained.parts()] == ["part 1"]


async def test_reader_under_way_outlasts_the_job(monkeypatch):
    monkeypatch.setattr(parts, "READER_GRACE_S", 0)
    buffers = PartBuffers(None, 1)
    finish(buffers, "job", 2, retention_s=0)
    monkeypatch.setattr(parts, "READER_GRACE_S", 3_600)
    first = await buffers.read(PartsRequest("job", 0))
    await asyncio.sleep(0.001)  # the first timer is due
    second = await buffers.read(PartsRequest("job", first.first))
    assert (len(first.parts), len(second.parts), second.ended) == (1, 1, True)


@pytest.mark.parametrize(
    "hurry",
    [PartBuffer.end, lambda buffer: buffer.add(("str", "application/json", bytes(parts.LINGER_BYTES)))],
    ids=["end", "large part"],
)
async def test_first_part_leaves_at_once_and_those_right_behind_it_share_a_batch(monkeypatch, hurry):
    monkeypatch.setattr(parts, "LINGER_S", 3_600)
    buffer = PartBuffer(1, lambda text: ("str", "application/json", text), Beat())
    await buffer.send(b"1")
    assert len((await buffer.read(0, 1 << 20)).parts) == 1

    reading = asyncio.create_task(buffer.read(1, 1 << 20))
    for _ in range(10):
        await buffer.send(b"2")
    assert not reading.done()
    assert len((await buffer.read(0, 1 << 20)).parts) == 11, "a new reader doesn't wait"
    hurry(buffer)

    assert len((await reading).parts) >= 10


async def test_burst_of_parts_lets_the_event_loop_run_and_serves_a_waiting_reader_at_once(monkeypatch):
    monkeypatch.setattr(parts, "MAX_BURST_S", 3_600)
    buffer = PartBuffer(1, lambda text: ("str", "application/json", text), Beat())
    await buffer.send(b"1")
    reading = asyncio.create_task(buffer.read(1, 1 << 20))
    await asyncio.sleep(0)
    await buffer.send(b"2")
    assert len(reading.result().parts) == 1

    has_run = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_run.set)
    for _ in range(parts.MAX_BURST_PARTS):
        await buffer.send(b"3")
    assert has_run.is_set()


async def test_sender_never_overtakes_one_that_pauses(monkeypatch):
    monkeypatch.setattr(parts, "MAX_BURST_S", 3_600)
    buffer, ended = PartBuffer(1, None, Beat()), []
    reading = asyncio.create_task(buffer.read(0, 1 << 20))
    await asyncio.sleep(0)  # the reader is waiting
    await buffer.pace()

    async def send(number):
        buffer.add(("str", "application/json", b'"part"'))
        await buffer.pace()
        ended.append(number)

    await asyncio.gather(reading, send(1), send(2))
    assert ended == [1, 2]
