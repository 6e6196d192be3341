"""A persisted agent with a subscription that its handler has added."""

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, TypeSubscription, rpc

import zmqagents

RELEASES = ("0.14.0",)
ANN = AgentId("reader", "ann")


class Reader(RoutedAgent):
    topics = ()

    @rpc
    async def on_topic(self, message: str, ctx: MessageContext) -> int:
        await self.runtime.add_subscription(TypeSubscription(message, self.id.type))
        self.topics += (message,)
        return len(self.topics)

    async def save_state(self):
        return {"topics": self.topics}

    async def load_state(self, state):
        self.topics = state["topics"]


async def start(scene):
    runtime = scene.runtime()
    await Reader.register(runtime, "reader", lambda: Reader("Follows topics"))
    await runtime.start()
    return runtime


async def begin(scene):
    await (await start(scene)).send_message("news", ANN)


async def finish(scene):
    host = await start(scene)
    is_rolled_back = zmqagents.__version__ == "0.13.0"  # it ignores the record, but deletes it with the agent
    assert await host.recipients(TopicId("news", "ann")) == ([] if is_rolled_back else [ANN])
    assert await host.send_message("sport", ANN) == 2
    await host.forget(ANN)
    await host.stop()
    assert "subscription/" not in await scene.command("state", "export")
