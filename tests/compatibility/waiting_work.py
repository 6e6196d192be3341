"""Run with release 0.3.0 or later, this fills a store with waiting jobs and open requests, and then crashes.

Its arguments are the store's URL and the path of a log.
"""

import asyncio
import os
import sys
import uuid

from tests.compatibility import claims, helpdesk
from zmqagents import ZmqAgentRuntime


async def fill_and_crash(url, log):
    runtime = ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", listen="loopback", state=url)
    await claims.host_adjusters(runtime, log)
    desk = await helpdesk.host_desks(runtime, log, is_repaired=False)
    await runtime.start()
    for framework in helpdesk.FRAMEWORKS:
        await helpdesk.leave_open(runtime, desk, framework)
    await helpdesk.leave_graph_open(runtime)

    await claims.submit(runtime, "guardian")
    await claims.until_waiting(await claims.submit(runtime, "long_sleep"), "pause")
    await claims.leave_waiting(runtime)
    while not claims.logged(log, "guardian/child"):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await claims.until_waiting(claims.job_of(runtime, "guardian/child"), "go")
    await claims.leave_sleeping(runtime)  # last, so that the sleep ends after the crash
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(fill_and_crash(*sys.argv[1:]))
