"""A user is erased although the index of links was complete before a rollback to release 0.7.0, which writes none."""

import asyncio
import re

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from tests.compatibility.stored.dumps import lines_of_sqlite
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from zmqagents.conversations import Conversation, host

PREPARED_BY = "0.13.0"
RELEASES = ("0.7.0",)
ROLLS_BACK = False


class Archive(RoutedAgent):
    """Is shared by all users."""

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        if self.id.key == "talks":
            await Conversation(self.runtime, "plain", "shared").send("Hello")
            await Conversation(self.runtime, "plain", "shared").delete()


async def start(scene):
    runtime = scene.runtime()
    await Archive.register(runtime, "archive", lambda: Archive("Archive"))
    await runtime.start()
    return runtime


def traces_of(user, scene):
    pattern = re.compile(rf"(\b|\\xa3){user}\b")  # 0xa3 starts it in MessagePack
    return list(filter(pattern.search, lines_of_sqlite(scene.url)))


async def prepare(scene):
    from tests.support.internals import registry_of
    from zmqagents.runtime.durable.hosts.backfill import has_all_links

    runtime = await start(scene)
    for user in ("ann", "bob"):
        await (await runtime.submit(f"secret-of-{user}", AgentId("archive", "shared"), user=user)).result()
    while not await has_all_links(registry_of(runtime).store):  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await runtime.stop()


async def begin(scene):
    """Leave a job at a shared agent, and a notification that waits for a retry."""
    notified = asyncio.Event()

    async def notify(ended):
        notified.set()
        raise ConnectionError

    runtime = await start(scene)
    await host(runtime, PlainAgent(), adapter=PlainAdapter, on_turn_ended=notify)
    await (await runtime.submit("secret-of-ann", AgentId("archive", "talks"), user="ann")).result()
    await notified.wait()
    await runtime.stop()


async def finish(scene):
    traces = "".join(traces_of("ann", scene))
    assert "secret-of-ann" in traces
    assert "TurnEnded" in traces or not scene.is_from_before("0.8.0")
    await scene.command("state", "forget", "--user", "ann")
    assert traces_of("ann", scene) == []
    assert any("secret-of-bob" in line for line in traces_of("bob", scene))
