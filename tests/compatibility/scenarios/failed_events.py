"""An outbox event whose subscriber has raised once. It has one effect when it is retried."""

import asyncio

from autogen_core import AgentId, MessageContext, RoutedAgent, TopicId, event, rpc, type_subscription

RELEASES = ("0.13.0",)

MAILER = AgentId("mailer", "ann")


class Counter(RoutedAgent):
    def __init__(self):
        super().__init__("It is persisted")
        self.count = 0

    async def save_state(self):
        return {"count": self.count}

    async def load_state(self, state):
        self.count = state["count"]


class Shop(Counter):
    @rpc
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        await self.publish_message(message, TopicId("orders", "ann"))


@type_subscription("orders")
class Mailer(Counter):
    def __init__(self, is_broken):
        super().__init__()
        self._is_broken = is_broken

    @event
    async def on_order(self, message: str, ctx: MessageContext) -> None:
        if self._is_broken:
            raise ConnectionError
        self.count += 1


async def start(scene):
    runtime = scene.runtime()
    await Shop.register(runtime, "shop", Shop)
    await Mailer.register(runtime, "mailer", lambda: Mailer(scene.half == "begin"))
    await runtime.start()
    return runtime


async def begin(scene):
    runtime = await start(scene)
    await runtime.send_message("tea", AgentId("shop", "ann"))
    await runtime.stop_when_idle()


async def finish(scene):
    if not scene.is_from_before("0.14.0"):  # those have stored a retry, and not a dead letter and a failure receipt
        await scene.command("dead-letters", "retry", "--all")
    runtime = await start(scene)
    while await runtime.agent_save_state(MAILER) != {"count": 1}:  # noqa: ASYNC110
        await asyncio.sleep(0.02)
