"""Hosts jobs whose message names a workflow.

Each step reports its start. Those in ``holds`` then wait for the command "release", and those in ``fails`` raise.
"""

import asyncio
import importlib
import os
import signal
import sys

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime, durable_sleep, step, wait_for_job, wait_for_signal

HOSTS, HOLDS, FAILS = (SETTINGS.pop(name, ()) for name in ("hosts", "holds", "fails"))
DIES_BEFORE_WAKING = SETTINGS.pop("dies_before_waking", False)
STEP_S = 0.05

if "billing" in SETTINGS:
    folder, module = SETTINGS.pop("billing")
    sys.path.append(folder)
    billing = importlib.import_module(module)

released = asyncio.Event()


async def work(name):
    report("began", name=name)
    await (released.wait() if name in HOLDS else asyncio.sleep(STEP_S))
    if name in FAILS:
        raise ConnectionError(f"{name} has failed")
    return name


async def steps(*names):
    return " ".join([await step(name, work, name) for name in names])


class Merchant(RoutedAgent):
    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> str:
        name, *arguments = message.split()
        return await getattr(self, name)(*arguments)

    async def run(self, *names):
        return await steps(*names)

    async def order(self):
        await steps("charge", "reserve")
        try:
            return f"{await wait_for_signal('approval')} {await steps('ship')}"
        except asyncio.CancelledError:
            await steps("unreserve", "refund", "apologize")
            raise

    async def parent(self):
        await steps("charge")
        child = await self.runtime.submit("run pack", AgentId("warehouse", "1"), job_id="child")
        return f"{await wait_for_job(child)} {await steps('ship')}"

    async def race(self, deadline_s):
        waits = {
            asyncio.create_task(durable_sleep("deadline", float(deadline_s))): "expire",
            asyncio.create_task(wait_for_signal("bid")): "sell",
        }
        done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        decision = await steps(next(name for task, name in waits.items() if task in done))
        await wait_for_signal("close")
        return decision

    async def pay(self):
        receipt = await step("charge", billing.charge, work)
        try:
            await step("tip", billing.decline, work)
        except billing.DeclinedError as error:
            declined = error
        await wait_for_signal("approval")
        is_equal = receipt == billing.RECEIPT and declined.receipt == billing.RECEIPT
        return f"{type(receipt).__module__} {type(declined).__module__} {declined.code} {is_equal}"


async def obey(runtime, commands):
    while command := await commands.next():
        if command["do"] == "release":
            released.set()
        elif command["do"] == "await_hosts":
            await runtime.wait_for_agents("merchant", command["count"])
        report(command["do"], value=None)


async def main():
    commands = Commands()
    runtime = ZmqAgentRuntime(**SETTINGS)
    for agent_type in HOSTS:
        await Merchant.register(runtime, agent_type, lambda: Merchant("Runs workflows"))
    if DIES_BEFORE_WAKING:
        scheduler = importlib.import_module("zmqagents.runtime.durable.scheduler.scheduler")
        scheduler.wake_parent = lambda *_: os.kill(os.getpid(), signal.SIGKILL)
    await runtime.start()
    stopped = asyncio.create_task(runtime.wait_until_stopped())
    obeying = asyncio.create_task(obey(runtime, commands))
    await asyncio.sleep(0)  # SIGTERM is handled from here on
    report("started")
    for task in (await asyncio.wait([stopped, obeying], return_when=asyncio.FIRST_COMPLETED))[0]:
        task.result()


asyncio.run(main())
