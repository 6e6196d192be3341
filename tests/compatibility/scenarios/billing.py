"""Committing steps, submits without ids, warnings, a claim on the store, and the users' indexes."""

import asyncio
import uuid

import httpx
import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.indexes import all_listed, backfilled, stored_bytes
from tests.support.internals import lifecycle_of
from zmqagents import ConfigError, step, wait_for_job, wait_for_signal
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app, user_key

RELEASES = ("0.5.0",)
ON_SERVERS = True

WORKFLOWS = ("committing_step", "implicit_submits", "varying_argument")


class Biller(RoutedAgent):
    """A message names a workflow."""

    def __init__(self):
        super().__init__("Numbers invoices")
        self._invoices = 0

    @rpc
    async def on_workflow(self, message: str, ctx: MessageContext) -> str:
        return repr(await getattr(self, message)())

    async def save_state(self):
        return {"invoices": self._invoices}

    async def load_state(self, state):
        self._invoices = state["invoices"]

    def _draw_number(self):
        self._invoices += 1
        return self._invoices

    async def invoice(self):
        return await step.options(commit=True)("number", self._draw_number)

    async def committing_step(self):
        first = await self.invoice()
        await wait_for_signal("go")
        return first, await self.invoice()

    async def implicit_submits(self):
        children = [await self.runtime.submit("invoice", biller("children")) for _ in range(2)]
        await wait_for_signal("go")
        return sorted([await wait_for_job(child) for child in children])

    async def varying_argument(self):
        await step("stamp", len, uuid.uuid4().hex)
        await wait_for_signal("go")


def biller(key):
    return AgentId("biller", key)


def job_of(runtime, name):
    return runtime.job(biller(name), name)


async def start(scene):
    runtime = scene.runtime(always_replay=True)
    await Biller.register(runtime, "biller", Biller)
    await host(runtime, PlainAgent(name="notes"), adapter=PlainAdapter)
    await runtime.start()
    return runtime


async def backfilled_by_0_5_0(runtime, agent_type):
    """As ``backfilled``, with the parameters of that release's ``stored_bytes``."""
    from zmqagents.runtime.inspection.summaries import BytesRequest

    for index in ("states", "jobs"):
        request = BytesRequest(f"{agent_type}/{user_key('ann', '')}", index, True)
        while await lifecycle_of(runtime).running.summaries.stored_bytes(request) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def begin(scene):
    runtime = await start(scene)
    for name in WORKFLOWS:
        await until_waiting(await runtime.submit(name, biller(name), job_id=name), "go")
    warned = job_of(runtime, "varying_argument")
    await warned.signal("go")
    await warned.result()  # it ends here, so the other release can only have read its warning

    for user, name in [("ann", "first"), ("bob", "private"), ("ann", "second")]:
        await (await Conversation(runtime, "notes", user_key(user, name)).submit(name.title())).result()
    await (backfilled_by_0_5_0 if scene.release == "0.5.0" else backfilled)(runtime, "notes")
    await scene.command("state", "claim", scene.cluster)


async def finish(scene):
    with pytest.raises(ConfigError, match=f"claimed by cluster '{scene.cluster}'"):
        await scene.runtime(cluster="another").start()
    runtime = await start(scene)
    if scene.is_imported:
        await backfilled(runtime, "notes")  # an export lacks the progress of the indexes
    for name, expected in {"committing_step": (1, 2), "implicit_submits": ["1", "2"]}.items():
        job = job_of(runtime, name)
        await job.signal("go")
        outcome = await job.result(), (await job.status()).warnings
        assert outcome == (repr(expected), ()), outcome
    assert await runtime.agent_save_state(biller("children")) == {"invoices": 2}

    [warning] = (await job_of(runtime, "varying_argument").status()).warnings
    assert "'stamp'" in warning, warning

    for index in ("states", "jobs"):
        assert await stored_bytes(runtime, "notes", index), f"the index of {index} is empty, or needs a backfill"
    await Conversation(runtime, "notes", user_key("ann", "first")).send("Again")
    app = create_app(runtime, conversations=["notes"], authenticate=lambda _: "ann")
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as client:
        assert await all_listed(client, "notes", limit=1) == [("first", "First"), ("second", "Second")]
