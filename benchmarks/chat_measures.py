"""How the load of a chat backend is measured."""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time

from .contenders import MODEL_LIMIT, Contender
from .measures import TEXT_SIZE, Bench, Sample
from .stages import Stage, new_address, open_stage
from .wire import BenchError

TURNS = 200
LONG_MESSAGES = 2_000
LONG_TURNS = 21  # of a round; each lengthens the conversation
HTTP_TURNS = 5  # likewise
COUNTED_TURNS = 7
USER_PAUSE_S = 0.6  # after a pause, a worker checks that it still owns the agent
HISTORY_TIMEOUT_S = 600.0
NEW_CONVERSATIONS = 150
PARTS_PER_S = 3_000  # of all streams together: at a higher rate, batching would flatter the larger number
HTTP_PARTS_PER_S = 1_000  # likewise
A2A_TURNS_AT_ONCE = 4
FLOOD_CONNECTIONS = 200
SHORT_THREAD_TURNS = 10
IDLE_PAGES = 1_000
LOADS_CHECK_S = 0.25  # less than a conversation would stay in memory
IDLE_PERIOD_S = 15.0  # that of the keep-alives, which come in bursts since the pages open together


async def limited_turns(bench: Bench, contender: Contender) -> Sample:
    """The time for TURNS persisted turns, as a multiple of their total model time divided by the limit."""
    mean_s = 2 * bench.settings.seconds * MODEL_LIMIT / TURNS
    with tempfile.TemporaryDirectory(prefix="zmqagents-bench-") as folder:
        address = new_address(contender) | {"settings": {"state": f"sqlite://{folder}/states.db"}}
        stage = Stage(bench.workers, contender, address)
        try:
            await stage.launch()
            await stage.begin()
            got = await stage.caller.ask("take_turns", count=TURNS, mean_s=mean_s, hosts=len(stage.servers))
        finally:
            await stage.close()
    spans = got["spans"]
    ideal_s = sum(ended_s - begun_s for begun_s, ended_s in spans) / MODEL_LIMIT
    peak = max(sum(begun_s <= at_s < ended_s for begun_s, ended_s in spans) for at_s, _ in spans)
    return Sample(got["seconds"] / ideal_s, {"most at once": peak, "ms a turn": mean_s * 1e3})


def _long(seconds: float) -> int:
    """The length of a long conversation. Building it takes seconds, which a quick run doesn't spend."""
    return LONG_MESSAGES if seconds >= 1 else LONG_MESSAGES // 10


async def long_turn(stage: Stage, seconds: float) -> Sample:
    """Microseconds of CPU time for a turn of a long conversation."""
    return Sample(await stage.caller.ask("long_turn", messages=_long(seconds), turns=LONG_TURNS), {})


async def long_http_turn(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a turn of a long conversation, in the worker and the web server together."""
    [worker] = stage.servers
    messages = _long(seconds)
    if await worker.ask("messages_seen") < messages:
        await worker.ask("build_history", HISTORY_TIMEOUT_S, messages=messages)
    await stage.caller.ask("take_turn")  # the first one after a pause makes further requests
    before_s = await stage.cpu_s()
    for _ in range(HTTP_TURNS):
        await stage.caller.ask("take_turn")
    cpu_ms = (await stage.cpu_s() - before_s) / HTTP_TURNS * 1e3
    seen = await worker.ask("messages_seen")
    if seen < messages:
        raise BenchError(f"the model has got {seen} of {messages} messages")
    return Sample(cpu_ms, {"messages": seen})


async def round_trips_per_turn(stage: Stage, _seconds: float) -> Sample:
    """The round trips of the median turn, which has none of the heartbeats and sweeps."""
    [database] = stage.hosts
    await stage.caller.ask("take_turn")
    counts = []
    for _ in range(COUNTED_TURNS):
        await asyncio.sleep(USER_PAUSE_S)
        before = await database.ask("round_trips")
        await stage.caller.ask("take_turn")
        counts.append(await database.ask("round_trips") - before)
    return Sample(statistics.median(counts), {"fewest": min(counts)})


async def first_turns(stage: Stage, _seconds: float) -> Sample:
    """The rate at which new conversations take their first turns, divided by that of their second turns."""
    first_s, second_s = await stage.caller.ask("take_two_turns", conversations=NEW_CONVERSATIONS)
    return Sample(second_s / first_s, {"first/s": NEW_CONVERSATIONS / first_s, "later/s": NEW_CONVERSATIONS / second_s})


async def bytes_per_turn(stage: Stage, seconds: float) -> Sample:
    """The kilobytes that a turn writes, at the worst of three lengths."""
    lengths = sorted({20, 200, _long(seconds)})
    sizes = {f"at {count:,}": await stage.caller.ask("written", messages=count) / 1e3 for count in lengths}
    return Sample(max(sizes.values()), sizes)


async def page_download(stage: Stage, seconds: float) -> Sample:
    """The bytes of the response to a page's turn in a long thread, as a multiple of those in a short one."""
    lengths = SHORT_THREAD_TURNS, _long(seconds) // 2
    short, long = [await stage.caller.ask("response_bytes", HISTORY_TIMEOUT_S, turns=turns) for turns in lengths]
    return Sample(long / short, {f"kB at {lengths[0]}": short / 1e3, f"kB at {lengths[1]:,}": long / 1e3})


async def idle_pages(bench: Bench, contender: Contender) -> Sample:
    """The percent of a core that open pages take in the web server, the worker and the database together."""
    seconds = bench.settings.seconds
    count, period_s = (IDLE_PAGES, IDLE_PERIOD_S) if seconds >= 1 else (IDLE_PAGES // 100, seconds)
    stage = await open_stage(bench.workers, contender)
    try:
        [database], [worker], [gateway] = stage.hosts, stage.servers, stage.gateways
        first, *others = await worker.ask("create", HISTORY_TIMEOUT_S, count=count)
        await stage.caller.ask("open_pages", ids=[first])  # fills the caches
        before_bytes = await gateway.ask("resident_bytes")
        await stage.caller.ask("open_pages", ids=others)
        sides = {"server": gateway, "worker": worker, "database": database}
        begun_s, before_s = time.monotonic(), {name: await side.ask("cpu_s") for name, side in sides.items()}
        loaded = 0
        while time.monotonic() < begun_s + period_s:
            loaded = max(loaded, await worker.ask("loads"))
            await asyncio.sleep(LOADS_CHECK_S)
        took_s = time.monotonic() - begun_s
        percents = {name: 100 * (await side.ask("cpu_s") - before_s[name]) / took_s for name, side in sides.items()}
        added_bytes = await gateway.ask("resident_bytes") - before_bytes
        await worker.ask("rename", conversation=others[-1])
        await stage.caller.ask("await_change")
    finally:
        await stage.close()
    if loaded:
        raise BenchError(f"idle pages have loaded {loaded} conversations")
    return Sample(sum(percents.values()), {**percents, "KiB a page": added_bytes / len(others) / 1024})


async def submitted_turn(stage: Stage, seconds: float) -> Sample:
    """Microseconds of CPU time for a submitted turn."""
    return Sample(await stage.caller.ask("job", seconds=seconds), {})


async def cpu_per_a2a_turn(stage: Stage, seconds: float) -> Sample:
    """Milliseconds of CPU time for a streamed turn, in the worker and the web server together."""
    await stage.caller.ask("call_once", size=TEXT_SIZE)
    before_s = await stage.cpu_s()
    turns = A2A_TURNS_AT_ONCE * max(round(seconds), 1)
    await stage.caller.ask("take_turns", count=turns, at_once=A2A_TURNS_AT_ONCE)
    return Sample((await stage.cpu_s() - before_s) / turns * 1e3, {})


async def turn_beside_flood(bench: Bench, contender: Contender) -> Sample:
    """The median time of one user's turn while another sends all that is accepted, as a multiple of its time alone."""
    count = max(round(5 * bench.settings.seconds), 3)
    stage = await open_stage(bench.workers, contender)
    try:
        await stage.caller.ask("time_turns", count=1)  # fills the caches
        alone_s = statistics.median(await stage.caller.ask("time_turns", count=count))
        flooded = await stage.caller.ask("time_turns_beside_flood", count=count, connections=FLOOD_CONNECTIONS)
    finally:
        await stage.close()
    details = {"ms alone": alone_s * 1e3, "worst, x alone": max(flooded["times_s"]) / alone_s}
    return Sample(statistics.median(flooded["times_s"]) / alone_s, details | flooded["flood"])


async def cpu_per_part(stage: Stage, seconds: float) -> Sample:
    """Microseconds of CPU time for a part, in the worker and the web server together."""

    async def counters() -> tuple[float, int]:
        cpu_s = await stage.cpu_s()
        return cpu_s, await stage.caller.ask("parts_read")

    count = stage.contender.options["streams"]
    await stage.caller.ask(
        "open_streams",
        count=count,
        every_s=count / (HTTP_PARTS_PER_S if stage.contender.options.get("http") else PARTS_PER_S),
    )
    before_s, before = await counters()
    await asyncio.sleep(seconds)
    after_s, after = await counters()
    await stage.caller.ask("close_streams")
    return Sample((after_s - before_s) / max(after - before, 1) * 1e6, {"parts/s": (after - before) / seconds})


async def memory_per_stream(bench: Bench, contender: Contender) -> Sample:
    """KiB for an open stream and its agent, in the worker and the web server together."""
    count = contender.options["streams"]
    stage = await open_stage(bench.workers, contender)
    try:
        sides = stage.measured
        await stage.caller.ask("open_streams", count=1, every_s=1)  # fills the caches
        await stage.caller.ask("close_streams")
        for side in sides:
            await side.ask("trace_memory")
        is_http = stage.contender.options.get("http")  # with allocations traced, more parts would fill a core
        await stage.caller.ask("open_streams", count=count, every_s=count / 50 if is_http else 1)
        size_bytes = sum([await side.ask("traced_bytes") for side in sides])
        await stage.caller.ask("close_streams")
    finally:
        await stage.close()
    return Sample(size_bytes / count / 1024, {})
