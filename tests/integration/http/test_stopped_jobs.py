"""What a client sees of a job that has stopped because its replay differs."""

import asyncio
from dataclasses import dataclass

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.integration.http.servers import ASYNC, problem, stream
from tests.support.stopped_jobs import deploy, order, stopped
from tests.unit.runtime.durable.steps.scripts import reach
from zmqagents.http import user_key
from zmqagents.runtime.durable.jobs import server


@dataclass
class Basket:
    article: str


class Checkout(RoutedAgent):
    @rpc
    async def on_basket(self, message: Basket, ctx: MessageContext) -> int:
        return await order(self)


async def test_blocked_job_is_marked_without_its_reason_and_its_stream_stays_open(serve, worker, monkeypatch):
    monkeypatch.setattr(server, "STOPPED_GRACE_MS", 0)
    await Checkout.register(worker, "checkout", lambda: Checkout("Charges"))
    client, key = await serve(agents=["checkout"]), {"idempotency-key": '"o"'}
    call, job = "/agents/checkout/k/calls/Basket", worker.job(AgentId("checkout", user_key("ann", "k")), "o")
    deploy(0)
    location = (await client.post(call, json={"article": "tea"}, headers=key | ASYNC)).headers["location"]
    await reach(job, "waiting")
    deploy(1)
    await job.signal("go")
    await stopped(job)

    response = await client.post(call, json={"article": "tea"}, headers=key)
    assert (*problem(response), response.headers["retry-after"]) == (503, "blocked", "60")
    document = await client.get(location)
    assert (document.json()["state"], document.json()["blocked"]) == ("queued", True)
    assert "quote" not in response.text + document.text
    async with stream(client, f"{location}/events") as events:
        assert (await anext(events)).data["blocked"]
        following = asyncio.ensure_future(anext(events))
        assert not (await asyncio.wait([following], timeout=0.3))[0]
        await job.resume(changed="keep")
        last = [await following, *[event async for event in events]][-1]
    assert (last.name, last.data["response"], "blocked" in last.data) == ("done", 10, False)
