"""An application that patches asyncio and AutoGen. It reports what calls between two runtimes do under each patch."""

import asyncio
import sys

import autogen_core
import nest_asyncio2
import sentry_sdk
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from sentry_sdk.integrations.asyncio import AsyncioIntegration
from sentry_sdk.transport import Transport

from tests.integration.programs.reporting import report

SHOP = AgentId("shop", "a")
events = []


class InMemory(Transport):
    def capture_envelope(self, envelope):
        if envelope.get_event():
            events.append(envelope.get_event())


class Shop(RoutedAgent):
    @rpc
    async def on_visit(self, message: str, ctx: MessageContext) -> str:
        await asyncio.sleep(0.001)
        if message:
            sentry_sdk.set_user({"id": message})
        sentry_sdk.capture_message("a visit")
        return message


async def own_fallback(self, message, ctx):
    return "own fallback"


async def main():
    RoutedAgent.on_unhandled_message = own_fallback
    autogen_core.try_get_known_serializers_for_type = lambda cls: ["own serializer"]
    sys.modules["pytest"] = sys.modules["pytest_asyncio"] = None  # as if they were not installed
    from zmqagents.testing import AgentCluster

    async with AgentCluster() as cluster:
        host, caller = cluster.runtime(), cluster.runtime()
        await Shop.register(host, "shop", lambda: Shop("sells"))
        await host.start()
        await caller.start()
        report("plain", value=await caller.send_message("hello", SHOP))
        own = [await caller.send_message(1, SHOP), *autogen_core.try_get_known_serializers_for_type(str)]
        report("autogen", value=own)

        sentry_sdk.init(transport=InMemory(), default_integrations=False, integrations=[AsyncioIntegration()])
        for user in ("ada", "", "bob", "", ""):
            await caller.send_message(user, SHOP)
        report("sentry", value=[event.get("user", {}).get("id") for event in events])

        nested = []
        for number in range(10):
            await caller.send_message("", SHOP)
            nested.append(asyncio.run(caller.send_message(str(number), SHOP)))
        report("nested", value="".join(nested))


nest_asyncio2.apply()
asyncio.run(main())
