"""A sidecar without the runner, whose start costs more than most tests."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime
from zmqagents.sidecar import setup


async def main() -> None:
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    async with asynccontextmanager(setup)(runtime):
        report("started")
        await runtime.wait_until_stopped()
    del commands


asyncio.run(main())
