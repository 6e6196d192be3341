"""The test's side of ``programs/ledger_worker.py``."""

import asyncio

from autogen_core import AgentId


async def start_worker(cluster, launch, url):
    worker = await launch("ledger_worker", cluster=cluster.name, seeds=cluster.endpoints(), state=url)
    await worker.report("started")
    return worker


async def numbers_of(runtime, key, count):
    while True:
        numbers = (await runtime.agent_save_state(AgentId("ledger", key)))["numbers"]
        if len(numbers) >= count:
            return numbers
        await asyncio.sleep(0.1)
