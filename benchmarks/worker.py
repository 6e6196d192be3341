"""One process of the bench: ``python -m benchmarks.worker CONTENDER ROLE INDEX``.

Imports its adapter, reports that it is ready, and executes commands until its standard input closes. Library output
goes to standard error, so that standard output carries only responses.
"""

from __future__ import annotations

import asyncio
import gc
import os
import sys
from collections.abc import Coroutine
from importlib import import_module
from typing import Any

from .contenders import CONTENDERS, adapter_of
from .peers.base import Address, Side
from .serving import serve
from .wire import BenchError


def make_side(contender_name: str, role: str, index: int) -> Side:
    """This process's side. Raises BenchError if the contender has no such side."""
    contender = CONTENDERS[contender_name]
    adapter = adapter_of(contender)
    kind: type[Side] | None = getattr(adapter, role)
    if kind is None:
        raise BenchError(f"{contender_name} has no {role}")
    return kind(contender.options, index)


def tune_as_worker() -> None:
    """Configure the garbage collector as ``zmqagents run`` does."""
    gc.set_threshold(import_module("zmqagents.runner.worker").YOUNG_OBJECTS)


def run(main: Coroutine[Any, Any, None], *, uvloop: bool) -> None:
    """Run ``main`` on the event loop that the contender asks for."""
    if not uvloop:
        asyncio.run(main)
        return
    import uvloop as loops  # noqa: PLC0415 - an extra, for the contenders that ask for it

    loops.run(main)


def start() -> None:
    """Run the side that the arguments name."""
    _, contender_name, role, index = sys.argv
    answers = os.dup(1)
    os.dup2(2, 1)
    side = make_side(contender_name, role, int(index))
    options = CONTENDERS[contender_name].options
    uvloop = bool(options.get(f"{role}_uvloop"))

    async def start_side(address: Address) -> Address:
        address = await side.start(address)
        if role != "caller" and side.has_our_runtime:
            tune_as_worker()
        return address

    run(serve(side.commands() | {"start": start_side}, side.stop, answers), uvloop=uvloop)


if __name__ == "__main__":
    start()
