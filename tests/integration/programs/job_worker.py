"""Hosts the agents of the job tests. Their gates never open here."""

import asyncio

from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.integration.runtime.durable.ledgers import Ledger
from tests.unit.runtime.durable.workers import Serial
from zmqagents import ZmqAgentRuntime


async def main():
    Commands()  # the process ends with the test
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Serial.register(runtime, "serial", Serial)
    await Ledger.register(runtime, "ledger", Ledger)
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()


asyncio.run(main())
