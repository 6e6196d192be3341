"""A hosted function asks, fails and goes on in each protocol."""

import pytest

from tests.integration.conversations.functions.clerks import Clerk
from tests.integration.http.doors import PROTOCOLS, door_of
from zmqagents import Retry, step
from zmqagents.conversations import FunctionAdapter, ask, host

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_function_asks_for_approval_and_repeats_nothing_through_a_failure(worker, serve, protocol):
    clerk, drafts = Clerk(), []
    clerk.outages["mail"] = 1

    async def research(text):
        plan = await clerk.run(text)
        await step("draft", drafts.append, plan)
        if await ask("Send it?", kind="approval"):
            return f"Sent: {await clerk.run('mail')}"
        return "Not sent"

    await host(worker, research, name="clerk", adapter=FunctionAdapter)
    async with door_of(protocol, await serve(conversations=["clerk"], retry=Retry(attempts=2, backoff_s=0.01))) as door:
        await door.send("plan")
        await door.decide(True)
        for seen in (await door.page(), await door.reload()):
            assert "Sent: mail 2" in seen
    assert (drafts, clerk.calls) == (["plan 1"], {"model plan": 1, "model mail": 2, "mail mail": 1})
