"""Hosts the zoo of crash tests, appends its effects to a file, and sends itself SIGKILL at a crash test's point."""

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from pathlib import Path

from tests.integration.testing import zoo
from zmqagents import ZmqAgentRuntime
from zmqagents.state import file_of
from zmqagents.testing.store import ObservedStore


async def main(fault, store, ledger, environment):
    passed = Counter()

    def pass_point(place):
        passed[place] += 1
        if fault == f"kill@{place}-{passed[place]}":
            os.kill(os.getpid(), signal.SIGKILL)

    def effect(name, *details, key=None, apply=None):
        with Path(ledger).open("a") as file:
            file.write(json.dumps([name, details, key]) + "\n")
        pass_point("after-effect")

    async def observe(side, text):
        if "step '" in text:
            pass_point(f"{side}-step")

    zoo.effect = effect
    os.environ.update(environment)
    runtime = ZmqAgentRuntime(state=ObservedStore(file_of(store), observe))
    await zoo.setup(runtime)
    await runtime.start()
    await runtime.wait_until_stopped()


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
