"""The application for ``check_measures.py``. Run with a store's URL and a count, it leaves that many jobs waiting."""

import asyncio
import sys
import uuid

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from zmqagents import ZmqAgentRuntime, step, wait_for_signal

AT_ONCE = 500


class Shop(RoutedAgent):
    """An agent whose jobs run three steps, and then wait."""

    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        """Handle one job."""
        for name in ("reserve", "charge", "confirm"):
            await step(name, str.upper, message)
        await wait_for_signal("packed")


async def setup(runtime: ZmqAgentRuntime) -> None:
    """Register the agent."""
    await Shop.register(runtime, "shop", lambda: Shop("Sells tea"))


async def _fill(url: str, count: int) -> None:
    async def leave_waiting(number: int) -> None:
        job = await runtime.submit("tea", AgentId("shop", str(number)))
        while (await job.status()).state != "waiting":  # noqa: ASYNC110
            await asyncio.sleep(0.2)

    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", listen="loopback", state=url) as runtime:
        await setup(runtime)
        for first in range(0, count, AT_ONCE):
            await asyncio.gather(*map(leave_waiting, range(first, min(first + AT_ONCE, count))))


if __name__ == "__main__":
    asyncio.run(_fill(sys.argv[1], int(sys.argv[2])))
