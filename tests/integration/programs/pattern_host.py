"""Hosts one process's share of the agents in ``patterns.py``."""

from __future__ import annotations

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.integration.runtime.patterns import PROCESSES, register
from tests.support.clusters import endpoint_of
from zmqagents import ZmqAgentRuntime


async def main():
    Commands()
    roles = PROCESSES[SETTINGS.pop("share")]
    runtime = ZmqAgentRuntime(**SETTINGS)
    await register(runtime, roles)
    await runtime.start()
    report("started", endpoint=endpoint_of(runtime))
    await runtime.wait_until_stopped()


asyncio.run(main())
