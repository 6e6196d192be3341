"""Agent Framework's conversations use the slots of another agent type, and follow its ``movable``."""

import asyncio

import pytest

from tests.support.clusters import eventually, node_of
from tests.twins.records import MemoryRecordStore, RecordData
from zmqagents.conversations import Conversation, host

pytestmark = pytest.mark.slow


async def test_queued_conversation_moves_from_its_home_to_a_free_slot(wired, caplog):
    framework = pytest.importorskip("agent_framework")
    data, busy = RecordData(), set()

    async def start_worker():
        class Client(framework.FunctionInvocationLayer, framework.ChatMiddlewareLayer, framework.BaseChatClient):
            async def _inner_get_response(self, **options):
                busy.add(worker)
                await asyncio.Event().wait()

        worker = await wired.host(state=MemoryRecordStore(data))
        await host(worker, framework.Agent(Client()), name="shop", stream=False, per_process=1, movable=True)
        return worker

    home, other = await start_worker(), await start_worker()
    await home.wait_for_agents("shop.conversations", 2)
    node = node_of(home)
    keys = [str(key) for key in range(50) if node.directory.home(f"shop.conversations/{key}") == node.node_id]
    for key in keys[:2]:
        await Conversation(home, "shop", key).submit("Hello")

    await eventually(lambda: busy == {home, other}, 5)
    assert "moves no active agent" not in caplog.text
