"""Stores finished and unfinished work of ledgers, with whichever release it can import, and then crashes.

Its arguments are the store's URL, the library and the C# command. It prints the outcome of the job that has failed.
"""

import asyncio
import contextlib
import os
import sys

from autogen_core import AgentId, TopicId

from tests.dotnet.ledgers import Site
from tests.dotnet.stored import CLUSTER, TEXT
from tests.support.clusters import new_cluster, within
from tests.support.ledgers import Act
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.sidecar import setup


@contextlib.asynccontextmanager
async def with_sidecar(site):
    """Start the caller and a sidecar in this process, whose clocks a test can set back."""
    site.network["cluster"] = CLUSTER  # the store belongs to it
    await site.start_caller(state=None, instance_id="caller")  # so that only the sidecar writes to the store
    sidecar = ZmqAgentRuntime(**site.network, instance_id="sidecar", state=site.store)
    try:
        async with contextlib.asynccontextmanager(setup)(sidecar):
            yield
    finally:
        await sidecar.close()


async def start_host(site, **settings):
    sharp = await site.sharp(**settings)
    await site.caller.wait_for_agents("ledger", timeout_s=DEADLINE_S)
    return sharp


async def change_cart(site, sharp):
    await sharp.ask("register", type="cart", state="CartWithVisits")
    await site.caller.wait_for_agents("cart", timeout_s=DEADLINE_S)
    return await within(site.caller.send_message(Act("change"), AgentId("cart", "ann")))


async def _store_work(site, library):
    sharp = await start_host(site, library=library)
    assert await change_cart(site, sharp) == "0.10 after 101 visits"
    await sharp.ask("send once", text=TEXT, id="order-1")
    await sharp.ask("submit", text="done", id="done")
    await sharp.ask("submit", verb="fail", text="own", id="failed")
    failure = await sharp.ask("result", id="failed")
    await sharp.stop()

    stalling = await start_host(site, library=library, stalls=True)
    for name in ("running", "queued"):
        await stalling.ask("submit", text=name, id=name)
    await stalling.ask("remind", agent="ledger/bob", verb="hang", text="reminded", id="often")
    await site.caller.publish_message(Act("add", TEXT), TopicId("acts", "eve"), durable=True)
    await stalling.all_reports("hangs", 3)
    return failure


async def _main(url, library, *command):
    async with new_cluster() as cluster:
        site = Site(list(command), None, cluster, url)
        async with with_sidecar(site):
            print(await _store_work(site, library), end="", flush=True)  # noqa: T201
            os._exit(0)  # the C# process ends when its input does


if __name__ == "__main__":
    asyncio.run(_main(*sys.argv[1:]))
