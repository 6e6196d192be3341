"""Makes a job replay its whole handler."""

import asyncio

import pytest

from tests.integration.conversations.functions.clerks import outcome_of, submitted
from tests.support.clusters import eventually, within
from zmqagents import wait_for_signal


async def signal_when_suspended(job, name="go", value=True):
    async def suspension():
        while (status := await job.status()).state != "waiting":
            if status.state == "failed":
                await job.result()
            await asyncio.sleep(0.01)

    await within(suspension())
    await job.signal(name, value)


async def replayed(runtime, handle):
    """The result of ``handle()``, which a replay must equal, and the job's warnings."""
    results = []

    async def handle_and_wait():
        results.append(await handle())
        await wait_for_signal("go")

    job = await submitted(runtime, handle_and_wait, attempts=1)
    await signal_when_suspended(job)
    _, warnings = await outcome_of(job)
    assert results == [results[0]] * 2
    return results[0], warnings


def soaks(*values):
    return [pytest.param(value, marks=pytest.mark.soak) for value in values]


def names_of(probe):
    return [call.name for call in probe.calls]


def outage(reply):
    """A reply of a scripted model, which fails at first."""
    errors = [ConnectionError("the provider is down")]

    def fail_or_reply(_prompt):
        if errors:
            raise errors.pop()
        return reply

    return fail_or_reply


class SlowTool:
    """Its ``dig`` ends only when it is released."""

    def __init__(self):
        self.begun = self.running = self.finished = 0
        self.release = asyncio.Event()

    async def dig(self) -> str:
        self.begun += 1
        self.running += 1
        try:
            await self.release.wait()
        finally:
            self.running -= 1
        self.finished += 1
        return "dug"

    async def timing_out(self, run):
        """Await a run with a timeout. In the first attempt, that begins only with the tool."""
        task = asyncio.ensure_future(run)
        await eventually(lambda: self.begun)
        return await asyncio.wait_for(task, 0.3)
