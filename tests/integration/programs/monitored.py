"""A worker that serves metrics, and notices a lost store, a split and its backlog sooner than usual."""

import asyncio
import signal
from dataclasses import replace

from tests.deploy.clerks import Clerk, NewClerk, Teller
from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.internals import lifecycle_of
from zmqagents import ZmqAgentRuntime
from zmqagents.runtime.durable import withdrawal
from zmqagents.runtime.durable.hosts import heartbeats
from zmqagents.runtime.durable.scheduler import scheduler


async def main():
    Commands()  # the process ends with the test
    withdrawal.TICK_S = 0.4
    heartbeats.BEAT_S = heartbeats.SCAN_S = 1.0
    scheduler.LIMITS = replace(scheduler.LIMITS, sweep_s=0.5)
    clerk = NewClerk if SETTINGS.pop("is_new", False) else Clerk
    runtime = ZmqAgentRuntime(**SETTINGS, metrics="127.0.0.1:0")
    await clerk.register(runtime, "clerk", clerk)
    await Teller.register(runtime, "teller", Teller)
    stop_requested = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop_requested.set)
    async with runtime:
        report("started", metrics=lifecycle_of(runtime)._page.url)
        await stop_requested.wait()


asyncio.run(main())
