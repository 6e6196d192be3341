"""The workloads that compare the user key and a cluster key with plain connections."""

from __future__ import annotations

from functools import partial

from .measures import IN_FLIGHT, TEXT_SIZE, cpu_of_calls
from .results import Better, Goal
from .row import Row
from .sealed_rows import LARGE_BYTES

USER_KEY, CLUSTER_KEY, PLAIN = "zmqagents", "zmqagents-keyed", "zmqagents-plain"


def _row(name: str, what: str, size: int, *, must: float, aim: float) -> Row:
    return Row(
        name,
        f"CPU of a call with {what}, {IN_FLIGHT} in flight",
        "µs",
        Better.LESS,
        (USER_KEY, CLUSTER_KEY, PLAIN),
        partial(cpu_of_calls, size=size),
        goals=tuple(Goal(own, PLAIN, must=must, aim=aim) for own in (USER_KEY, CLUSTER_KEY)),
    )


KEY_ROWS = (
    _row("key-small", f"{TEXT_SIZE} characters", TEXT_SIZE, must=1.3, aim=1.1),
    _row("key-20kb", "20 kB each way", 20_000, must=2, aim=1.5),
    _row("key-1mb", "1 MB each way", LARGE_BYTES, must=3, aim=2),
)
