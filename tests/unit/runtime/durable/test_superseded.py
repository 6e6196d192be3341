"""An attempt whose job's record has changed behind its back ends, so that its agent is free again.

Each test edits the record as a failover and another host would leave it. Nobody tells the attempt's process.
"""

import asyncio

import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from msgspec.structs import replace

from tests.support.clusters import eventually, within
from tests.support.internals import lifecycle_of
from tests.twins.records import MemoryRecordStore
from tests.unit.runtime.durable.workers import SERIAL, Work, done_by, gates, started
from zmqagents import step
from zmqagents.runtime.durable.attempt.executor import AUDIT_S
from zmqagents.runtime.durable.core.message import NEVER_MS, Kind
from zmqagents.runtime.durable.store.storage import MessageStore
from zmqagents.runtime.schema import key_of

KEY = key_of(str(SERIAL), Kind.JOB, "long")
OTHER = bytes(range(1, 17))
CHANGES = {
    "taken over": lambda job: replace(job, runner=OTHER, starts=job.starts + 1),
    "started again after its start was lost": lambda job: replace(job, runner=OTHER),
    "cancelled": lambda job: replace(job, state="cancelled", due_ms=NEVER_MS),
    "lost": lambda _: None,
}


@pytest.fixture
async def job(host):
    job = await host.submit(Work("long", gate="g"), SERIAL, job_id="long")
    await eventually(lambda: started)
    return job


async def edit(data, change, key=KEY):
    store = MessageStore(MemoryRecordStore(data))
    stored = await store.get(key)
    await store.swap(stored, change(stored))


def is_running(host):
    return lifecycle_of(host).running.durable.executor.running(KEY) is not None


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
async def test_superseded_attempt_frees_its_agent(host, job, data, change):
    await edit(data, change)
    gates["g"] = asyncio.Event()  # only a further attempt can end
    gates["g"].set()
    following = await host.submit(Work("next"), SERIAL)
    assert await within(following.result(), 3 * AUDIT_S) == "NEXT"


async def test_superseded_attempt_is_left_to_the_notice_of_its_cancellation_at_first(host, job, data):
    await asyncio.sleep(AUDIT_S - 5)
    await edit(data, CHANGES["cancelled"])
    await asyncio.sleep(10)
    assert is_running(host)


async def test_long_attempt_that_still_has_its_job_goes_on(host, job):
    await asyncio.sleep(3 * AUDIT_S)
    gates["g"].set()
    assert (await job.result(), started, await done_by(host, SERIAL)) == ("LONG", ["long"], ["long"])


class Tidy(RoutedAgent):
    @rpc
    async def on_name(self, message: str, ctx: MessageContext) -> None:
        await step("begin", asyncio.sleep, 0)
        try:
            started.append(message)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(3 * AUDIT_S)
            started.append("cleaned up")


async def test_long_clean_up_of_a_cancelled_job_is_not_cut_off(host, data):
    await Tidy.register(host, "tidy", lambda: Tidy("Cleans up"))
    job = await host.submit("begun", AgentId("tidy", "1"), job_id="tidy")
    await eventually(lambda: started)
    await job.cancel()
    await edit(data, CHANGES["cancelled"], key_of("tidy/1", Kind.JOB, "tidy"))
    await asyncio.sleep(4 * AUDIT_S)
    assert started == ["begun", "cleaned up"]
