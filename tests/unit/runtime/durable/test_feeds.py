"""Readers in another process get each part once, in order and without delay, and cost no request for it."""

import asyncio
from collections import Counter
from contextlib import aclosing

import pytest

from tests.support.clusters import eventually, node_of, within
from tests.unit.runtime.durable import speakers
from tests.unit.runtime.durable.speakers import TOKEN_S, Speaker, Speech, gates, shown, starts, submit
from tests.unit.runtime.wired import delay
from zmqagents import Retry, send_part
from zmqagents.errors import RuntimeNotStartedError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.calls.client import RpcClient
from zmqagents.runtime.durable import parts
from zmqagents.runtime.durable.jobs import feeds


@pytest.fixture(autouse=True)
def _reset():
    starts.clear()
    gates.clear()


@pytest.fixture
async def host(start_host):
    return await start_host(Speaker, drain_timeout_s=0.1)


@pytest.fixture
def requests(monkeypatch):
    counts, start = Counter(), RpcClient._start

    def counting(client, node_id, call):
        counts[getattr(call, "operation", None)] += 1
        return start(client, node_id, call)

    monkeypatch.setattr(RpcClient, "_start", counting)
    return counts


@pytest.fixture
def outgoing(monkeypatch):
    """The feeds that hosts have opened."""
    opened, init = [], feeds._OutgoingFeed.__init__
    monkeypatch.setattr(feeds._OutgoingFeed, "__init__", lambda feed: init(feed) or opened.append(feed))
    return opened


async def delays_of(job):
    return [asyncio.get_running_loop().time() - part.message[1] async for part in job.parts()]


async def test_requests_do_not_grow_with_the_tokens(caller, requests):
    totals = []
    for tokens in (10, 100):
        requests.clear()
        jobs = await submit(caller, Speech(tokens), 5)
        assert await asyncio.gather(*(shown(job.parts()) for job in jobs)) == [list(range(tokens))] * 5
        assert requests[Operation.PARTS_FEED] == 1
        totals.append(requests.total())
    assert totals[1] <= totals[0]


@pytest.mark.parametrize("streams", [1, 5])
@pytest.mark.parametrize(("pause_s", "most_s"), [(TOKEN_S, 0), (0.003, parts.LINGER_S)])
async def test_token_waits_only_right_behind_another(caller, streams, pause_s, most_s):
    jobs = await submit(caller, Speech(20, pause_s), streams)
    for delays_s in await asyncio.gather(*map(delays_of, jobs)):
        assert max(delays_s) <= most_s + 0.002  # in virtual time


@pytest.mark.parametrize("streams", [1, 3])
async def test_part_leaves_before_its_job_goes_on(host, caller, monkeypatch, streams):
    """The job may block the event loop next."""
    node, has_left = node_of(host), []

    def sent_bytes():
        return sum(call.parts.sent_bytes for call in node.served.calls.values() if call.parts)

    async def send_and_check(part):
        before = sent_bytes()
        await send_part(part)
        has_left.append(sent_bytes() > before and not node.has_output)

    monkeypatch.setattr(speakers, "send_part", send_and_check)
    jobs = await submit(caller, Speech(5), streams)
    await asyncio.gather(*(shown(job.parts()) for job in jobs))
    assert has_left[streams:] == [True] * 4 * streams  # a job's first part is the response to a request


async def test_stalled_reader_holds_a_bounded_amount_and_delays_nobody(caller, monkeypatch):
    received, add = Counter(), feeds.Subscription.add
    monkeypatch.setattr(
        feeds.Subscription, "add", lambda one, batch: received.update({one: len(batch.parts)}) or add(one, batch)
    )
    [large], [small] = await submit(caller, Speech(100, padding=20_000)), await submit(caller, Speech(100))
    stalled = large.parts()
    first = [(await anext(stalled)).message[0] for _ in range(2)]

    assert max((await delays_of(small))[2:]) <= 0.002
    assert min(received.values()) * 20_000 <= feeds.SUBSCRIPTION_BYTES + 20_000
    assert first + await shown(stalled) == list(range(100))


async def test_reader_behind_the_buffer_learns_exactly_what_it_has_missed(caller, monkeypatch):
    monkeypatch.setattr(parts, "MAX_JOB_BYTES", 3_000)
    [job] = await submit(caller, Speech(500, pause_s=0.0005))
    expected = 0
    async for part in job.parts():
        assert part.message[0] == expected + part.missed
        expected = part.message[0] + 1
    assert expected == 500


async def test_cancelled_readers_leave_nothing_behind_and_resume_without_a_gap(host, caller, outgoing):
    staying, leaving = await submit(caller, Speech(20, then="g"), 2)
    reading = asyncio.create_task(shown(staying.parts()))
    tokens, after = [], 0
    while len(tokens) < 20:
        async with aclosing(leaving.parts(after)) as stream:
            for part in [await anext(stream) for _ in range(4)]:
                tokens, after = [*tokens, part.message[0]], part.number
    assert tokens == list(range(20))
    await eventually(lambda: sum(len(feed.subscribers) for feed in outgoing) == 1)

    reading.cancel()
    await eventually(lambda: not node_of(host).served.calls and not any(feed.subscribers for feed in outgoing))


async def test_readers_follow_a_retry(caller):
    jobs = await submit(caller, Speech(5, then="fail"), 3, retry=Retry(2, backoff_s=0.01))
    assert await asyncio.gather(*(shown(job.parts()) for job in jobs)) == [list(range(10))] * 3


async def test_readers_follow_a_suspension(caller):
    jobs = await submit(caller, Speech(5, then="wait"), 3)
    reading = asyncio.gather(*(shown(job.parts()) for job in jobs))
    await asyncio.sleep(30)  # in virtual time
    for job in jobs:
        await job.signal("go")
    assert await reading == [list(range(10))] * 3
    assert set(starts.values()) == {2}


@pytest.mark.parametrize("way", ["kill", "stop"])
async def test_readers_follow_their_jobs_to_another_host(wired, start_host, host, caller, outgoing, way):
    jobs = await submit(caller, Speech(10, then="g"), 3)
    reading = asyncio.gather(*(shown(job.parts()) for job in jobs))
    await asyncio.sleep(5 * TOKEN_S)
    assert len(outgoing[0].subscribers) == 3
    await start_host(Speaker)
    wired.kill(host) if way == "kill" else await host.stop()
    await eventually(lambda: set(starts.values()) == {2})
    gates["g"].set()
    assert await reading == [list(range(20))] * 3


async def test_last_parts_reach_a_distant_reader_although_finished_buffers_are_full(host, caller, monkeypatch):
    monkeypatch.setattr(parts, "MAX_FINISHED_BYTES", 0)
    delay(host, caller, 0.01)
    jobs = await submit(caller, Speech(10), 3)
    assert await asyncio.gather(*(shown(job.parts()) for job in jobs)) == [list(range(10))] * 3


async def test_reader_with_a_small_message_limit_gets_every_part(wired, host):
    caller = await wired.host(max_message_bytes=1 << 16)
    jobs = await submit(caller, Speech(10, padding=20_000), 5)
    assert await asyncio.gather(*(shown(job.parts()) for job in jobs)) == [list(range(10))] * 5


async def test_only_a_reader_that_waits_keeps_its_process_from_being_idle(wired, caller):
    [job] = await submit(caller, Speech(3, then="g"))
    async with aclosing(job.parts()) as stream:
        for _ in range(3):
            await anext(stream)
        await within(caller.stop_when_idle())

    other = await wired.host()
    reading = asyncio.create_task(shown(other.job(job.agent, job.id).parts()))
    await asyncio.sleep(1)
    asyncio.get_running_loop().call_later(1, gates["g"].set)
    await other.stop_when_idle()
    assert await reading == list(range(6))


async def test_reader_learns_that_its_own_runtime_has_stopped(caller):
    [job] = await submit(caller, Speech(3, then="g"))
    reading = asyncio.create_task(shown(job.parts()))
    await asyncio.sleep(1)
    await caller.stop()
    with pytest.raises(RuntimeNotStartedError):
        await within(reading)
