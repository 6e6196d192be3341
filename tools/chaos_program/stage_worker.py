"""A process that hosts all stages of the pipeline until SIGTERM, or until it is killed."""

from __future__ import annotations

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tools.chaos_program.stages import register
from zmqagents import ZmqAgentRuntime

DRAIN_S = 0.3  # less than many handlers take


async def main() -> None:
    """Serve."""
    Commands()  # ends this process with the conductor
    runtime = ZmqAgentRuntime(drain_timeout_s=DRAIN_S, **SETTINGS)
    await register(runtime)
    await runtime.start()
    stopped = asyncio.create_task(runtime.wait_until_stopped())
    await asyncio.sleep(0)  # SIGTERM is waited for from here on
    report("started")
    await stopped


if __name__ == "__main__":
    asyncio.run(main())
