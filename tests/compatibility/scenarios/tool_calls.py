"""A tool that has called agents, and is interrupted. Release 0.9.0 doesn't journal such calls."""

import asyncio

from tests.compatibility.chats import with_logs
from tests.integration.conversations import shops
from tests.integration.conversations.conformance.script import call, plan
from tests.support.agents import Counter, agent
from tests.support.messages import Number
from zmqagents.conversations import Conversation, host, tool_call_key

RELEASES = ("0.9.0",)


async def start(scene, after_payment):
    async def charge() -> str:
        """Charges the customer in three ways."""
        await runtime.send_message(Number(1), agent("counter"))
        await runtime.send_message(Number(10), agent("counter"), message_id=tool_call_key())
        await (await runtime.submit(Number(100), agent("counter"), job_id=tool_call_key())).result()
        await after_payment()
        return "<charged>"

    runtime = scene.runtime()
    await Counter.register(runtime, "counter", Counter)
    await host(runtime, shops.pydantic_ai([charge]), name="shop")
    await runtime.start()
    turn = await Conversation(runtime, "shop", "ann").submit(plan("Hi", [call("charge")]), turn_id="t")
    return runtime, turn


@with_logs
async def begin(scene):
    has_paid = asyncio.Event()

    async def hang():
        has_paid.set()
        await asyncio.Event().wait()

    await start(scene, hang)
    await has_paid.wait()


@with_logs
async def finish(scene):
    runtime, turn = await start(scene, lambda: asyncio.sleep(0))
    assert ((await turn.result()).text, (await turn.status()).warnings) == ("Heard Hi <charged>", ())
    if not scene.is_imported:  # an export has no outcomes of calls
        assert await runtime.send_message(Number(0), agent("counter")) == Number(111)
