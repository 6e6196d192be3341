"""Hosts a job with parallel steps, a signal and a sleep. With ``dies``, it is killed right after each of its records.

The record of a start is an exception, unless ``dies`` is "at start": else no attempt would get any further.
"""

import asyncio
import os
import signal

from autogen_core import MessageContext, RoutedAgent, rpc

from tests.integration.programs.reporting import SETTINGS, Commands, report
from zmqagents import ZmqAgentRuntime, concurrency, durable_sleep, step, wait_for_signal
from zmqagents.runtime.durable.core.message import decode_header
from zmqagents.runtime.durable.store.upgrades import upgraded_entry
from zmqagents.runtime.schema import ENTRIES

DIES, RELEASE = SETTINGS.pop("dies", None), SETTINGS.pop("release", 1)


async def work(name):
    report("step", name=name, event="ran")
    await asyncio.sleep(0.1 if name == "b" else 0)
    return f"{name}{RELEASE}"


@concurrency(per_agent=1)
class Stepper(RoutedAgent):
    def __init__(self):
        super().__init__("Counts its finished jobs")
        self.count = 0

    @rpc
    async def on_names(self, message: str, ctx: MessageContext) -> str:
        self.count += 1
        steps = {"a": step, "b": step} if RELEASE == 1 else {"n": step.options(added=True), "b": step, "a": step}
        results = await asyncio.gather(*(call(name, work, name) for name, call in steps.items()))
        results.append(await wait_for_signal("go", timeout_s=3_600))
        await durable_sleep("pause", 0.3)
        return " ".join([*results, await step("z", work, "z")])

    async def save_state(self):
        return {"count": self.count}

    async def load_state(self, state):
        self.count = state["count"]


def die_after_records(engine):
    transact = engine.transact

    async def watched(transactions):
        applied = await transact(transactions)
        writes = [
            write for one, is_applied in zip(transactions, applied, strict=True) if is_applied for write in one.writes
        ]
        records = [write.record for write in writes if write.record is not None]
        entries = [upgraded_entry(record) for record in records if record.queue == ENTRIES.name]
        for entry in entries:
            if entry.kind == "step":
                report("step", name=entry.name, event="stored")
        states = [decode_header(record.header).state for record in records if record.key.startswith("message/")]
        if entries or set(states) - {"running"} or (states and DIES == "at start"):
            os.kill(os.getpid(), signal.SIGKILL)
        return applied

    engine.transact = watched


async def main():
    Commands()  # the process ends with the test
    runtime = ZmqAgentRuntime(**SETTINGS)
    await Stepper.register(runtime, "stepper", Stepper)
    if DIES:
        die_after_records(runtime._registry.store.engine)
    await runtime.start()
    report("started")
    await runtime.wait_until_stopped()


asyncio.run(main())
