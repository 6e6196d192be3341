"""Jobs that are cancelled or resumed after the upgrade. The journals of release 0.3.0 have no failures and no order."""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.chats import with_logs
from tests.integration.conversations.conformance.script import Log
from zmqagents import JobCancelledError, step, wait_for_signal

RELEASES = ("0.3.0",)


def log_of(key):
    return Log(Log.folder / key)


async def reach(job, state):
    while (await job.status()).state != state:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def work(key, name):
    log = log_of(key)
    log.add(name)
    if name == "pack":
        await asyncio.Event().wait()
    if name == "ship" and log.lines().count(name) == 1:
        raise ConnectionError("the courier is away")
    return name


class Merchant(RoutedAgent):
    """A message names a workflow. Each job has an agent and a log of its own, whose key is the job's id."""

    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> str:
        return await getattr(self, message)()

    async def _steps(self, *names):
        return " ".join([await step(name, work, self.id.key, name) for name in names])

    async def order(self):
        await self._steps("charge", "reserve")
        try:
            return f"{await wait_for_signal('approval')} {await self._steps('ship')}"
        except asyncio.CancelledError:
            await self._steps("unreserve", "refund")
            raise

    async def parent(self):
        await self._steps("charge")
        child = await submit(self.runtime, "pack", "child")
        await self._steps("notify")
        return await child.result()

    async def pack(self):
        return await self._steps("pack")


async def submit(runtime, workflow, key):
    return await runtime.submit(workflow, AgentId("merchant", key), job_id=key)


async def start(scene):
    runtime = scene.runtime()
    await Merchant.register(runtime, "merchant", lambda: Merchant("Sells"))
    await runtime.start()
    return runtime


@with_logs
async def begin(scene):
    runtime = await start(scene)
    await reach(await submit(runtime, "order", "cancelled"), "waiting")
    failed = await submit(runtime, "order", "failed")
    await failed.signal("approval", "approved")
    await reach(failed, "failed")
    parent = await submit(runtime, "parent", "parent")
    while "notify" not in [one.name for one in await parent.steps()]:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    await log_of("child").wait_for("pack")


@with_logs
async def finish(scene):
    await scene.command("jobs", "cancel", "merchant/cancelled", "cancelled")
    runtime = await start(scene)
    cancelled, failed, parent, child = (
        runtime.job(AgentId("merchant", key), key) for key in ("cancelled", "failed", "parent", "child")
    )
    with pytest.raises(JobCancelledError):
        await cancelled.result()
    await log_of("cancelled").wait_for("refund")
    assert log_of("cancelled").lines() == ["charge", "reserve", "unreserve", "refund"]

    assert await failed.resume()
    assert await failed.result() == "approved ship"
    assert log_of("failed").lines() == ["charge", "reserve", "ship", "ship"]

    assert await parent.cancel(children=True)
    for job in (parent, child):
        await reach(job, "cancelled")
    assert log_of("parent").lines() == ["charge", "notify"]
