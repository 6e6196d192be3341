"""An agent whose handler is whatever function a test gives it."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.support.clusters import DEADLINE_S, eventually
from zmqagents import concurrency, wait_for_signal

ACTOR, SOLOIST = AgentId("actor", "1"), AgentId("soloist", "1")

scripts = {}
calls = Counter()


class Actor(RoutedAgent):
    def __init__(self):
        super().__init__("Runs the script that its message names")
        self.notes = []

    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> str:
        calls[message] += 1
        return repr(await scripts[message.partition(" ")[0]](self))

    async def save_state(self):
        return {"notes": self.notes}

    async def load_state(self, state):
        self.notes = state["notes"]


@concurrency(per_agent=1, per_process=1)
class Soloist(Actor):
    pass


def script(function):
    """Register the function, and return the message that runs it. The response is the ``repr`` of its result."""
    scripts[function.__name__] = function
    return function.__name__


async def paid(name, result=None):
    """Stands for a model call."""
    calls[name] += 1
    return f"{name} {calls[name]}" if result is None else result


async def reach(job, state):
    """Wait for the job to be in this state, and return its status."""

    async def poll():
        while (status := await job.status()).state != state:  # noqa: ASYNC110 - as a user would
            await asyncio.sleep(0.005)
        return status

    return await asyncio.wait_for(poll(), DEADLINE_S)


async def flaky(name, failures=1):
    calls[name] += 1
    if calls[name] <= failures:
        raise ConnectionError(f"{name} {calls[name]}")
    return f"{name} {calls[name]}"


async def after_a_wait(host, function, agent=ACTOR, **options):
    """The results of the function in the job's first attempt, and in its replay."""
    results = []

    async def twice(agent):
        results.append(await function(agent))
        await wait_for_signal("go")

    job = await host.submit(script(twice), agent, **options)
    await eventually(lambda: results)
    await reach(job, "waiting")
    await job.signal("go")
    await job.result()
    return results[0], results[-1]


async def warnings_of(job):
    """Those of a job that has ended."""
    with suppress(Exception):
        await job.result()
    return (await job.status()).warnings


async def why_blocked(job):
    """Wait for the job to stop, and return the reason."""

    async def poll():
        while not ((status := await job.status()).last_error or "").startswith("blocked"):
            assert status.finished is None, f"it is not blocked, but {status.state}"
            await asyncio.sleep(0.05)
        return status.difference

    return await asyncio.wait_for(poll(), DEADLINE_S)


async def signalled(runtime, function, agent=ACTOR, **options):
    """A job that has been suspended at the signal "go", and has then got it."""
    job = await runtime.submit(script(function), agent, **options)
    await reach(job, "waiting")
    await job.signal("go")
    return job
