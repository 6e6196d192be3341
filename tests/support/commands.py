"""Runs ``zmqagents`` as a process of its own."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from tests.support.processes import DEADLINE_S, FORKED, ROOT


@dataclass(frozen=True)
class Ended:
    """How a command ended, and what it printed."""

    status: int
    stdout: str
    stderr: str

    @property
    def document(self) -> Any:
        """The JSON document that is all of the standard output."""
        return json.loads(self.stdout)


@contextlib.asynccontextmanager
async def command(*arguments: str, **environment: str) -> AsyncIterator[asyncio.subprocess.Process]:
    """The running command; killed if it outlasts the block."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ZMQAGENTS_")}
    process = await asyncio.create_subprocess_exec(
        FORKED,
        "-m",
        "zmqagents.cli",
        *arguments,
        cwd=ROOT,
        env={**inherited, "COLUMNS": "200", "ZMQAGENTS_DOCTOR_FRAMEWORKS": "none", **environment},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()


async def ended(process: asyncio.subprocess.Process, text: str = "") -> Ended:
    """Its result for a text on its standard input. TimeoutError if it keeps running."""
    stdout, stderr = await asyncio.wait_for(process.communicate(text.encode()), DEADLINE_S)
    assert process.returncode is not None
    return Ended(process.returncode, stdout.decode(), stderr.decode())


async def run(*arguments: str, text: str = "", **environment: str) -> Ended:
    """Run the command to its end."""
    async with command(*arguments, **environment) as process:
        return await ended(process, text)
