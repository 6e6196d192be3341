"""The rows on load balancing. Most give the time of a burst, over its time in one shared queue that costs nothing."""

from __future__ import annotations

import asyncio
import heapq
import random
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from .contenders import BASELINE, BURST_PEERS, OWN_BURSTS
from .measures import Sample
from .processes import Worker
from .results import Better, Goal
from .row import Row
from .stages import Stage
from .wire import BenchError

TICKS_PER_MEASUREMENT = 30  # so a tick is 0.1 s, unless --seconds says otherwise


@dataclass(frozen=True)
class Host:
    """A machine with one slot."""

    slowness: int = 1
    joins_at_tick: int = 0


@dataclass(frozen=True)
class Burst:
    """Tasks that are all sent at once."""

    hosts: Sequence[Host]
    durations_ticks: Sequence[int]
    """What each task takes on the fastest host."""
    callers: int = 1
    is_warm: bool = False
    """Whether each task's conversation has had a turn before."""

    def ideal_ticks(self) -> int:
        """Return when the last task ends, if each goes in turn to the host that is free first."""
        free = sorted((host.joins_at_tick, host.slowness) for host in self.hosts)
        end = 0
        for duration in self.durations_ticks:
            start, slowness = free[0]
            heapq.heapreplace(free, (start + duration * slowness, slowness))
            end = max(end, start + duration * slowness)
        return end


async def time_over_ideal(burst: Burst, stage: Stage, seconds: float) -> Sample:
    """Run the burst. A late host's time to join counts, but not that of its imports."""
    tick_s = seconds / TICKS_PER_MEASUREMENT
    while len(stage.servers) < len(burst.hosts):
        await stage.add_server()
    machines = list(zip(stage.servers, burst.hosts, strict=False))
    early = [(server, host) for server, host in machines if not host.joins_at_tick]
    late = [(server, host) for server, host in machines if host.joins_at_tick]
    callers = stage.callers[: burst.callers]

    async def join(server: Worker, host: Host) -> None:
        await asyncio.sleep(host.joins_at_tick * tick_s)
        await server.ask("join", slowness=host.slowness)

    async def send(caller: Worker, durations_ticks: Sequence[int]) -> float:
        durations_s = [ticks * tick_s for ticks in durations_ticks]
        if await caller.ask("burst", durations_s=durations_s) != durations_s:
            raise BenchError(f"{caller.name} got wrong results")
        return time.monotonic()

    await asyncio.gather(*(join(*machine) for machine in early))
    for caller in callers:
        await caller.ask("expect", workers=len(early))
        warm_ups = len(burst.durations_ticks) if burst.is_warm else 2 * len(early)  # they also open the connections
        await send(caller, [0] * warm_ups)
    begun_s = time.monotonic()
    sending = (send(caller, burst.durations_ticks[index :: len(callers)]) for index, caller in enumerate(callers))
    ends_s, _ = await asyncio.gather(asyncio.gather(*sending), asyncio.gather(*(join(*machine) for machine in late)))
    await asyncio.gather(*(server.ask("leave") for server, _ in machines))
    took_s = max(ends_s) - begun_s
    return Sample(took_s / (burst.ideal_ticks() * tick_s), {"s": took_s})


_UNEQUAL = [Host(), Host(10), Host(10), Host(10)]
# From 43 to 52 tasks, each slow host takes four. At either end, a millisecond would decide about a quarter of the time.
_TASKS = [1] * 47
_MIXED = random.Random(0).sample([1] * 80 + [10] * 20, 100)

_BURSTS = {
    "unequal-hosts": ("on one host and three that are ten times slower", Burst(_UNEQUAL, _TASKS)),
    "three-callers": ("from three callers on those unequal hosts", Burst(_UNEQUAL, _TASKS, callers=3)),
    "tenfold-durations": ("on four equal hosts, with a fifth ten times longer", Burst([Host()] * 4, _MIXED)),
    "joining-host": ("on two hosts and one that joins", Burst([Host(), Host(), Host(joins_at_tick=10)], [3] * 56)),
}


async def growth_of_requests(stage: Stage, seconds: float) -> Sample:
    """Return the requests for each moved call at 16 unequal hosts, over those at 4."""
    details: dict[str, float] = {}
    for copies in (1, 4):
        burst = Burst(_UNEQUAL * copies, _TASKS * copies)
        hosts = len(burst.hosts)
        took = await time_over_ideal(burst, stage, max(seconds, 1))  # calls that wait too briefly don't move
        requests = sum([await server.ask("count", name="requests") for server in stage.servers[:hosts]])
        moves = sum([await server.ask("count", name="moves") for server in stage.servers[:hosts]])
        if not moves:
            raise BenchError(f"no call has moved between {hosts} hosts")
        details |= {f"at {hosts}": requests / moves, f"x ideal time at {hosts}": took.value}
    return Sample(details["at 16"] / details["at 4"], details)


BROKEN_CALLS, BROKEN_AT_A_TIME = 200, 8
BATCH_CALLS = 8_000  # several windows of each host
ANNOUNCED_S = 2.5  # by then, a host's heartbeats have announced its load


@asynccontextmanager
async def _equal_hosts(stage: Stage, count: int) -> AsyncIterator[list[Worker]]:
    """Let that many hosts join, with open connections to the caller."""
    while len(stage.servers) < count:
        await stage.add_server()
    servers = stage.servers[:count]
    await asyncio.gather(*(server.ask("join", slowness=1) for server in servers))
    await stage.caller.ask("expect", workers=count)
    await stage.caller.ask("burst", durations_s=[0] * 2 * count)
    yield servers
    await asyncio.gather(*(server.ask("leave") for server in servers))


async def failures_beside_broken_host(stage: Stage, seconds: float) -> Sample:
    """Return how many calls fail if one host of four raises at once."""
    async with _equal_hosts(stage, 4) as servers:
        await servers[-1].ask("break_down")
        duration_s = seconds / TICKS_PER_MEASUREMENT
        failed = await stage.caller.ask(
            "failures", count=BROKEN_CALLS, at_a_time=BROKEN_AT_A_TIME, duration_s=duration_s
        )
    return Sample(failed, {})


async def share_of_busier_host(stage: Stage, seconds: float) -> Sample:
    """Return the percentage of a large batch that the busier of two hosts runs. One has an earlier call."""
    async with _equal_hosts(stage, 2) as servers:
        duration_s = 2 * seconds / TICKS_PER_MEASUREMENT
        await stage.caller.ask("batch", count=BATCH_CALLS, duration_s=duration_s, after_s=min(seconds, ANNOUNCED_S))
        runs = [await server.ask("count", name="runs") for server in servers]
    return Sample(100 * max(runs) / sum(runs), {})


_CALLS = ("burst-calls", f"burst-calls-{BASELINE}")

_TIME_ROWS = tuple(
    Row(
        name,
        f"a burst of {len(burst.durations_ticks)} tasks {title}",
        "x ideal",
        Better.LESS,
        (*OWN_BURSTS, *(f"{own}-{BASELINE}" for own in OWN_BURSTS), *BURST_PEERS),
        partial(time_over_ideal, burst),
        goals=(
            *(Goal(own, "", must=1.25, aim=1.05) for own in OWN_BURSTS),
            *(Goal(own, f"{own}-{BASELINE}", must=1.03, aim=1) for own in OWN_BURSTS),
        ),
        needs_warming=False,
    )
    for name, (title, burst) in _BURSTS.items()
)


def _turn_row(name: str, title: str, burst: Burst, goal: Goal) -> Row:
    """Return a row in which each task is a turn of its own conversation, beside Celery's shared queue."""
    return Row(
        name,
        f"a turn in each of {len(burst.durations_ticks)} {title}",
        "x ideal",
        Better.LESS,
        (goal.subject, "burst-celery"),
        partial(time_over_ideal, burst),
        goals=(goal,),
        most_rounds=1,
        needs_warming=False,
    )


_ONE_TO_FIVE = [Host(), *[Host(joins_at_tick=30)] * 4]  # by then, the whole backlog is queued at the first
_BACKLOG = [3] * 400  # by default a hash divides it, and the largest share of fewer keys would vary too much
_QUEUED_CALLS = ("queued-calls", "queued-calls-movable")

BALANCING_ROWS = (
    *_TIME_ROWS,
    _turn_row(
        "scale-out",
        "new conversations, while one worker becomes five",
        Burst(_ONE_TO_FIVE, _BACKLOG),
        Goal("burst-turns", "", must=1.3, aim=1.15),
    ),
    _turn_row(
        "scale-out-movable",
        "conversations in use, while one worker becomes five",
        Burst(_ONE_TO_FIVE, _BACKLOG, is_warm=True),
        Goal("burst-movable", "", must=1.2, aim=1.05),
    ),
    Row(
        "scale-out-calls",
        "three calls to each of 400 new agents, while one worker becomes five",
        "x ideal",
        Better.LESS,
        (*_QUEUED_CALLS, "burst-celery"),
        partial(time_over_ideal, Burst([Host(), *[Host(joins_at_tick=10)] * 4], [1] * 1_200)),
        goals=tuple(Goal(own, "", must=1.3, aim=1.1) for own in _QUEUED_CALLS),
        most_rounds=1,
        needs_warming=False,
    ),
    _turn_row(
        "slow-machine",
        "conversations in use, on three machines of which one is four times slower",
        Burst([Host(), Host(), Host(4)], [5] * 60, is_warm=True),
        Goal("burst-movable", "", must=1.3, aim=1.1),
    ),
    Row(
        "move-requests",
        "requests between 16 unequal hosts for each call that moves",
        "x those of 4",
        Better.LESS,
        ("burst-calls",),
        growth_of_requests,
        goals=(Goal("burst-calls", "", must=2, aim=1),),
        needs_warming=False,
    ),
    Row(
        "broken-host",
        f"failed calls of {BROKEN_CALLS}, {BROKEN_AT_A_TIME} at a time, with one broken host of four",
        "calls",
        Better.LESS,
        _CALLS,
        failures_beside_broken_host,
        goals=(Goal("burst-calls", "", must=18, aim=8),),
        needs_warming=False,
    ),
    Row(
        "large-batch",
        f"the busier host's share of {BATCH_CALLS:,} calls on two equal hosts",
        "%",
        Better.LESS,
        _CALLS,
        share_of_busier_host,
        goals=(Goal("burst-calls", "", must=55, aim=51),),
        needs_warming=False,
    ),
)
