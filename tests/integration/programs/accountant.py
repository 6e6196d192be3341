"""A host or a client of ``tests.compatibility.expenses``."""

import asyncio

from tests.compatibility import expenses
from tests.integration.programs.reporting import SETTINGS, Commands, report
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime


async def main():
    commands = Commands()
    log = SETTINGS.pop("log")
    runtime = ZmqAgentRuntime(**SETTINGS)
    if "state" in SETTINGS:
        await expenses.host_accountants(runtime, log)
    await runtime.start()
    await runtime.wait_for_agents("accountant", timeout_s=DEADLINE_S)
    report("started")
    if "state" in SETTINGS:
        await runtime.wait_until_stopped()
        return
    while command := await commands.next():
        story = expenses.story(runtime, log, command["story"])
        await (story.begin() if command["do"] == "begin" else story.finish())
        report(command["do"], value=None)


asyncio.run(main())
