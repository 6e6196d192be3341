"""A request for managers, shown by ``useChat``. Those of release 0.6.0 have no ``tool_call_id`` and no deadline."""

from pydantic_ai import Agent, Tool

from tests.compatibility.chats import http_client
from tests.integration.conversations.shops import as_job
from tests.integration.http.ai_sdk_clients import outline
from zmqagents import User
from zmqagents.conversations import Conversation, host
from zmqagents.http import user_key

RELEASES = ("0.6.0",)


async def start(scene):
    runtime = scene.runtime()
    agent = Agent("test", tools=[Tool(lambda: "Refunded", name="refund", requires_approval=True)])
    await host(runtime, agent, name="support", approvers={"refund": "managers"})
    await runtime.start()
    return runtime


async def begin(scene):
    chat = Conversation(await start(scene), "support", user_key("ann", "c"))
    assert (await as_job(chat, "Refund", user="ann")).requests


async def finish(scene):
    runtime = await start(scene)
    async with (
        http_client(runtime, "support", "ann") as ann,
        http_client(runtime, "support", User("bob", groups=["managers"])) as bob,
    ):
        assert '"data-request"' in (await ann.get("/ai-sdk/support/c")).text
        [approval] = (await bob.get("/approvals")).json()["approvals"]
        (await bob.post(f"/approvals/{approval['id']}", json={"answer": True})).raise_for_status()
        async for turn in Conversation(runtime, "support", user_key("ann", "c")).turns():
            await turn.result()
        shown = outline((await ann.get("/ai-sdk/support/c")).json())
    # Only its ``tool_call_id`` places a request after its call.
    parts = ["[approved]", "refund: Refunded"] if scene.is_from_before("0.7.0") else ["refund: Refunded", "[approved]"]
    assert shown == ["> Refund", *parts, '{"refund":"Refunded"}']
