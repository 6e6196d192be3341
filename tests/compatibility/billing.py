"""What release 0.5.0 has added to stored data. One release runs ``begin`` and crashes, and another runs ``finish``.

Arguments: that function's name, a store's URL, and the cluster's name. It prints the version of zmqagents.
"""

import asyncio
import os
import sys
import uuid

import httpx
import pytest
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.claims import until_waiting
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from tests.integration.http.indexes import all_listed, backfilled, stored_bytes
from zmqagents import ConfigError, ZmqAgentRuntime, __version__, step, wait_for_job, wait_for_signal
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app, user_key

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


async def begin(runtime):
    for name in WORKFLOWS:
        await until_waiting(await runtime.submit(name, biller(name), job_id=name), "go")
    warned = job_of(runtime, "varying_argument")
    await warned.signal("go")
    await warned.result()  # it ends here, so the other release can only have read its warning

    for user, name in [("ann", "first"), ("bob", "private"), ("ann", "second")]:
        await (await Conversation(runtime, "notes", user_key(user, name)).submit(name.title())).result()
    await backfilled(runtime, "notes")


async def finish(runtime):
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


async def finish_imported(runtime):
    await backfilled(runtime, "notes")  # an export lacks the progress of the indexes
    await finish(runtime)


async def main(half, url, cluster):
    place = {"discovery": "none", "listen": "loopback", "state": url}
    if half != "begin":
        with pytest.raises(ConfigError, match=f"claimed by cluster '{cluster}'"):
            await ZmqAgentRuntime(cluster=f"not-{cluster}", **place).start()
    runtime = ZmqAgentRuntime(cluster=cluster, always_replay=True, **place)
    await Biller.register(runtime, "biller", Biller)
    await host(runtime, PlainAgent(name="notes"), adapter=PlainAdapter)
    await runtime.start()
    await {"begin": begin, "finish": finish, "finish_imported": finish_imported}[half](runtime)
    print(__version__, flush=True)  # noqa: T201
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
