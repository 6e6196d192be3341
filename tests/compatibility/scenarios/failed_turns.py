"""A chat's turn has failed after a tool, and the next message repeats no effect. Release 0.7.0 notes no such turn."""

import uuid

from tests.compatibility.chats import effects_in, http_client, installed, with_logs
from tests.integration.conversations.conformance.script import Log
from tests.integration.http.ai_sdk_clients import chat_request
from tests.integration.http.clerks import CLERKS
from zmqagents.conversations import host
from zmqagents.http import user_key

RELEASES = ("0.7.0",)

FRAMEWORKS = installed("pydantic_ai", "langgraph", "openai_agents")
FIRST = "<m1 mail fail>"


async def by_use_chat(client, agent_type, text, message_id):
    return await client.post(f"/ai-sdk/{agent_type}", json=chat_request(text, message_id))


async def by_ag_ui(client, agent_type, text, message_id):
    """As its client does, this sends the whole thread."""
    messages = [{"id": one, "role": "user", "content": said} for one, said in {"m1": FIRST, message_id: text}.items()]
    return await client.post(
        f"/ag-ui/{agent_type}", json={"threadId": "c", "runId": uuid.uuid4().hex, "messages": messages}
    )


async def send_to_all(scene, text, message_id):
    """Returns the body of each response, and the effects in its conversation."""
    runtime = scene.runtime()
    for framework in FRAMEWORKS:
        await host(runtime, CLERKS[framework](), name=framework)
    await runtime.start()
    outcomes = []
    for framework in FRAMEWORKS:
        for send in (by_use_chat, by_ag_ui):
            user = f"{framework}-{send.__name__}"
            async with http_client(runtime, framework, user) as client:
                body = (await send(client, framework, text, message_id)).raise_for_status().text
            outcomes.append((body, effects_in(Log(Log.folder / user_key(user, "c")))))
    return outcomes


@with_logs
async def begin(scene):
    for body, effects in await send_to_all(scene, FIRST, "m1"):
        assert ("Answer" in body, effects) == (False, ["mail"])


@with_logs
async def finish(scene):
    for body, effects in await send_to_all(scene, "<m2 mail>", "m2"):
        assert ("Answer-m2" in body, effects) == (True, ["mail"])
