"""Starvation and slow handshakes are reported; a busy process, a blocked loop and a frozen peer are not."""

import asyncio

import pytest

from tests.twins.clock import block_loop
from zmqagents.transport import starvation
from zmqagents.transport.base import TransportOptions
from zmqagents.transport.starvation import StarvationWatch
from zmqagents.transport.zeromq.stopwatch import HandshakeStopwatch

pytestmark = pytest.mark.usefixtures("wired")  # for virtual time

STARVED, BUSY, IDLE = (20, 900), (200, 800), (1, 50)  # ms of each second spent running, and waiting for a CPU


@pytest.mark.parametrize(
    ("seconds", "reported"), [([BUSY, IDLE], []), ([STARVED, STARVED, IDLE, STARVED], [1, 2, 1])], ids=["no", "yes"]
)
async def test_starvation_is_reported_with_its_duration(tmp_path, monkeypatch, seconds, reported):
    statistics = tmp_path / "schedstat"
    statistics.write_text("0 0 0\n")
    monkeypatch.setattr(starvation, "_STATISTICS", statistics)
    durations = []
    watch = StarvationWatch(asyncio.get_running_loop(), durations.append)
    await asyncio.sleep(0.5)
    for count in range(1, len(seconds) + 1):
        ran_ms, waited_ms = map(sum, zip(*seconds[:count], strict=True))
        statistics.write_text(f"{ran_ms * 10**6} {waited_ms * 10**6} 7\n")
        await asyncio.sleep(1)
    watch.close()
    assert durations == pytest.approx(reported, abs=0.1)


def started(*, is_gossip=False, **options):
    reports = []
    stopwatch = HandshakeStopwatch(TransportOptions(**options), lambda: reports.append("slow"), is_gossip=is_gossip)
    stopwatch.start()
    return stopwatch, reports


@pytest.mark.parametrize(("taken_s", "timeout_ms", "count"), [(0.9, 750, 0), (2, 750, 1), (2, 5_000, 0)])
async def test_slow_handshake_is_reported_when_it_succeeds(taken_s, timeout_ms, count):
    stopwatch, reports = started(zmtp_timeout_ms=timeout_ms)
    await asyncio.sleep(taken_s)
    assert reports == []
    stopwatch.succeeded()
    assert len(reports) == count


@pytest.mark.parametrize("is_first", [True, False])
async def test_unfinished_gossip_handshake_is_reported_only_if_it_is_the_first(is_first):
    stopwatch, reports = started(is_gossip=True)
    if not is_first:
        stopwatch.succeeded()
        stopwatch.start()
    await asyncio.sleep(10)
    assert len(reports) == is_first


async def test_handshake_that_ends_while_the_loop_is_blocked_is_not_slow():
    stopwatch, reports = started(is_gossip=True)
    block_loop(5)
    for _ in range(2):  # the overdue timer runs before the event is read
        await asyncio.sleep(0)
    stopwatch.succeeded()
    assert reports == []
