"""The workloads that compare a sealed forwarder with one that has the cluster key."""

from __future__ import annotations

from functools import partial

from .measures import IN_FLIGHT, TEXT_SIZE, cpu_of_calls
from .results import Better, Goal
from .row import Row

LARGE_BYTES = 1_000_000


def _row(name: str, what: str, path: str, size: int, *, must: float, aim: float) -> Row:
    keyed, sealed = f"{path}-keyed", f"{path}-sealed"
    return Row(
        name,
        f"CPU of {what}, {IN_FLIGHT} in flight",
        "µs",
        Better.LESS,
        (keyed, sealed),
        partial(cpu_of_calls, size=size),
        goals=(Goal(sealed, keyed, must=must, aim=aim),),
    )


SEALED_ROWS = (
    _row("sealed-relayed", "a relayed call", "relayed", TEXT_SIZE, must=1.15, aim=1.05),
    _row("sealed-1mb", "a relayed call with 1 MB each way", "relayed", LARGE_BYTES, must=1.25, aim=1.1),
    _row("sealed-direct", "a direct call beside a forwarder", "direct", TEXT_SIZE, must=1.01, aim=1.0),
)
