"""A conversation that is listed, edited and deleted. Release 0.3.0 stores no title, and nothing to undo a turn."""

import pytest

from tests.compatibility.chats import http_client
from tests.integration.conversations.plain import PlainAdapter, PlainAgent
from zmqagents.conversations import Conversation, File, ask, host
from zmqagents.http import user_key

RELEASES = ("0.3.0",)

PICTURE = File("image/png", bytes(5_000))


async def respond(turn):
    if turn.input.text == "ask":
        return str(await ask("May I?", kind="approval"))
    return " ".join(turn.state or ())


async def start(scene):
    runtime = scene.runtime()
    await host(runtime, PlainAgent(respond), adapter=PlainAdapter)
    await runtime.start()
    return runtime, Conversation(runtime, "plain", user_key("ann", "c"))


async def begin(scene):
    _, chat = await start(scene)
    await chat.send("a", files=[PICTURE], turn_id="m1")
    [request] = (await chat.send("ask")).requests
    assert (await chat.send(answers={request.id: True}, turn_id="m2")).text == "True"


async def finish(scene):
    from zmqagents import ReplaceRefusedError

    runtime, chat = await start(scene)
    assert (await chat.history())[0].files == (PICTURE,)
    if scene.is_from_before("0.4.0"):
        with pytest.raises(ReplaceRefusedError, match="the state before it is not stored"):
            await chat.send("b", replaces="m2", force=True)
    await chat.send("b", turn_id="m3")
    assert (await chat.send("c", replaces="m3")).text == "a ask"
    async with http_client(runtime, "plain", "ann", allow_delete_me=True) as client:
        [listed] = (await client.get("/conversations/plain")).json()["conversations"]
        assert (listed["id"], listed["title"]) == ("c", "a")
        assert (await client.delete("/me")).status_code == 204
        assert (await client.get("/conversations/plain")).json()["conversations"] == []
