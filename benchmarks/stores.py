"""Runs store_probe.py against a new store. The servers are those of the tests, which don't flush the disk."""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import sys
import tempfile
from asyncio.subprocess import PIPE
from contextlib import ExitStack
from pathlib import Path

from .contenders import Contender
from .measures import Bench, Sample
from .wire import BenchError

_APPENDS_A_SECOND = 30  # of --seconds
_SERVERS = {"redis": "RedisServer", "postgresql": "PostgresqlServer"}


async def calls(bench: Bench, contender: Contender) -> Sample:
    """Persisted calls a second."""
    return await _probe(bench, contender, "calls", bench.settings.seconds)


async def named_calls(bench: Bench, contender: Contender) -> Sample:
    """CPU time of a persisted call with a message id."""
    return await _probe(bench, contender, "named-calls", bench.settings.seconds)


async def plain_events(bench: Bench, contender: Contender) -> Sample:
    """Events for an agent that is not persisted, for each second of CPU time."""
    return await _probe(bench, contender, "plain-events", bench.settings.seconds)


async def appends(bench: Bench, contender: Contender) -> Sample:
    """KB written for each KB appended."""
    return await _probe(bench, contender, "appends", 1 + bench.settings.seconds * _APPENDS_A_SECOND)


async def export(bench: Bench, contender: Contender) -> Sample:
    """How much longer an export of ten times the agents takes."""
    return await _probe(bench, contender, "export", bench.settings.agents)


async def _probe(bench: Bench, contender: Contender, kind: str, amount: float) -> Sample:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zmqagents-bench-")))
        url, numbers, source = f"sqlite://{folder}/states.db", [amount], bench.workers.source_of(contender.release)
        if name := _SERVERS.get(contender.options["engine"]):
            databases = importlib.import_module("tests.support.databases")
            server = stack.enter_context(databases.running(getattr(databases, name)()))
            url = server.fresh_url()
            numbers += [server.processes()[0].pid] if kind == "appends" else []
        # From another folder, since the bench's modules would shadow those of the standard library.
        program = folder / "probe" / "store_probe.py"
        program.parent.mkdir()
        program.write_bytes(Path(__file__).with_name(program.name).read_bytes())
        details = json.loads(await _run(sys.executable, program, kind, url, *numbers, PYTHONPATH=str(source)))
    return Sample(details.pop("value"), details)


async def _run(*command: object, **environment: str) -> bytes:
    words = map(str, command)
    process = await asyncio.create_subprocess_exec(*words, stdout=PIPE, stderr=PIPE, env=os.environ | environment)
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise BenchError(f"{command[0]} failed: {errors.decode()[-2_000:]}")
    return output
