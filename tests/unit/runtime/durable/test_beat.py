"""The tokens of many streams leave together. A few streams, first tokens, other parts and ends don't wait for that."""

import asyncio
import random
from contextlib import nullcontext
from dataclasses import dataclass

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.twins.clock import block_loop
from zmqagents import JobCancelledError, send_part, step
from zmqagents.runtime.api.current_job import send_piece
from zmqagents.runtime.durable.beat import FEW_STREAMS, IDLE_S, MAX_BEAT_S, Beat
from zmqagents.runtime.durable.parts import LINGER_BYTES, LINGER_S, MAX_BURST_PARTS, MAX_BURST_S, PartBuffer

CROWD = 20  # enough for the longest beat
AT_ONCE_S = 0.002
TEXT = "t" * 12
TOKEN = ("str", "application/json", b'"token"')

jobs = {}


def now_s():
    return asyncio.get_running_loop().time()


@dataclass
class Dictation:
    script: str
    """t is a token, r one of another text, p another part, _ a pause, ! a failure, and s a token followed by Stop."""


class Typist(RoutedAgent):
    def __init__(self):
        super().__init__("Streams its parts' positions and times")

    @rpc
    async def on_dictation(self, message: Dictation, ctx: MessageContext) -> None:
        async def write():
            pauses = random.Random(self.id.key)
            for position, action in enumerate(message.script):
                if action == "!":
                    raise ValueError("the model has failed")
                await asyncio.sleep(2 * IDLE_S if action == "_" else pauses.uniform(LINGER_S + AT_ONCE_S, 0.04))
                text = f"{position} {now_s()}"
                if action == "p":
                    await send_part(text)
                elif action != "_":
                    await send_piece(text, str.lower if action == "r" else str)
                if action == "s":
                    await jobs[self.id.key].cancel()

        await step("write", write)


@pytest.fixture
async def host(start_host):
    yield await start_host(Typist)
    jobs.clear()


async def submit(caller, script):
    key = str(len(jobs))
    jobs[key] = None  # concurrent submits get other keys
    jobs[key] = await caller.submit(Dictation(script), AgentId("typist", key))
    return jobs[key]


async def times_of(caller, script, reading_s=0, error=None):
    """When each part was sent and read. All must arrive, in order."""
    positions, times = [], []
    with pytest.raises(error) if error else nullcontext():
        async for part in (await submit(caller, script)).parts():
            position, sent_s = part.message.split()
            positions.append(int(position))
            times.append((float(sent_s), now_s()))
            await asyncio.sleep(reading_s)
    assert positions == [position for position, action in enumerate(script) if action not in "_!"]
    return times


async def delays_of(caller, *scripts, error=None):
    streams = await asyncio.gather(*(times_of(caller, script, error=error) for script in scripts))
    return [[read_s - sent_s for sent_s, read_s in times] for times in streams]


def longest(streams):
    return max(map(max, streams))


async def test_tokens_of_a_crowd_arrive_together_and_within_a_beat(caller):
    streams = await asyncio.gather(*(times_of(caller, TEXT) for _ in range(CROWD + 5)))
    middles = [pair for times in streams for pair in times[1:8]]
    assert len({round(read_s, 3) for _, read_s in middles}) < len(middles) / 10
    assert max(read_s - sent_s for times in streams for sent_s, read_s in times) <= MAX_BEAT_S + AT_ONCE_S


async def test_tokens_wait_only_while_there_are_more_than_a_few_streams(caller):
    assert AT_ONCE_S < longest(await delays_of(caller, *[TEXT] * (FEW_STREAMS + 1))) < MAX_BEAT_S / 2
    assert longest(await delays_of(caller, *[TEXT] * FEW_STREAMS)) <= AT_ONCE_S


@pytest.mark.parametrize("other", ["tt___", "_" + "p" * 12], ids=["idle", "without text"])
async def test_open_streams_without_tokens_make_no_crowd(caller, other):
    [lone, *_] = await delays_of(caller, "_" + TEXT, *[other] * (FEW_STREAMS + 1))
    assert max(lone) <= AT_ONCE_S


async def test_streams_without_readers_make_no_crowd(caller):
    for _ in range(FEW_STREAMS + 1):
        await submit(caller, TEXT)
    assert longest(await delays_of(caller, TEXT)) <= AT_ONCE_S


async def test_first_tokens_and_other_parts_do_not_wait_in_a_crowd(caller):
    [firsts, *crowd] = await delays_of(caller, "pptptrt_tp", *[TEXT * 3] * (FEW_STREAMS + 1))
    assert max(*firsts, *(delays_s[0] for delays_s in crowd)) <= AT_ONCE_S < longest(crowd)


@pytest.mark.parametrize(("end", "error"), [("t", None), ("t!", ValueError), ("s_", JobCancelledError)])
async def test_end_of_a_job_delivers_its_waiting_tokens_at_once(caller, end, error):
    streams = await delays_of(caller, *["ttt" + end] * CROWD, error=error)
    assert max(delays_s[-1] for delays_s in streams) <= AT_ONCE_S < longest(streams)


async def test_slow_reader_misses_nothing_and_delays_no_other(caller):
    _, crowd = await asyncio.gather(times_of(caller, TEXT, reading_s=0.2), delays_of(caller, *[TEXT] * 10))
    assert longest(crowd) <= MAX_BEAT_S + AT_ONCE_S


def waiting_buffers():
    """Buffers whose second tokens are waiting for the beat, and a list of those that have woken their reader since."""
    beat, woken = Beat(), []
    buffers = [PartBuffer(1, None, beat) for _ in range(CROWD)]
    for after in (0, 1):
        woken.clear()
        for buffer in buffers:
            buffer.call_when_due(after, lambda buffer=buffer: woken.append(buffer))
            buffer.add(TOKEN, str)
    return buffers, woken


async def test_other_part_or_much_text_takes_the_waiting_tokens_along(wired):
    buffers, woken = waiting_buffers()
    buffers[0].add(TOKEN)
    buffers[1].add(("str", "application/json", bytes(LINGER_BYTES)), str)
    assert woken == buffers[:2]

    buffers[0].call_when_due(3, lambda: woken.append("without a new part"))
    await asyncio.sleep(2 * MAX_BEAT_S)
    assert woken == buffers


@pytest.mark.parametrize("senders", [1, 2])
@pytest.mark.parametrize(("token_s", "most"), [(0, MAX_BURST_PARTS), (MAX_BURST_S, 2)])
async def test_senders_that_never_await_let_the_event_loop_run(wired, senders, token_s, most):
    buffers, _ = waiting_buffers()
    sent = []

    async def send(buffer):
        for _ in range(4 * MAX_BURST_PARTS):
            block_loop(token_s)
            sent.append(buffer)
            buffer.add(TOKEN, str)
            await buffer.pace()

    sending = asyncio.gather(*map(send, buffers[:senders]))
    while not sending.done():
        await asyncio.sleep(0)
        assert len(sent) <= most * senders
        sent.clear()
    await sending


async def test_sender_does_not_yield_if_another_has_run_since_its_last_token(wired):
    buffers, _ = waiting_buffers()
    for buffer in buffers:
        await buffer.pace()  # for the reader of its first token
    has_yielded = asyncio.Event()
    asyncio.get_running_loop().call_soon(has_yielded.set)
    for buffer in buffers:
        block_loop(MAX_BURST_S)
        buffer.add(TOKEN, str)
        await buffer.pace()
    assert not has_yielded.is_set()
