"""Leaves turns that wait or have failed after a tool's error, or finishes them. It also runs on release 0.8.0."""

import asyncio
import json
import sys
import uuid
from pathlib import Path

import pytest

from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.shops import as_job
from tests.integration.http import clerks
from zmqagents import Retry, ZmqAgentRuntime, conversations

MESSAGES = {
    "waiting": "<m1 mail charge refund>",
    "retried": "<m1 mail charge fail>",
    "approved": "<m1 mail refund charge fail>",
    "kept": "<m1 mail charge fail>",
}


async def approve(chat):
    return await as_job(chat, answers={request.id: True for request in await chat.pending()}, retry=Retry(attempts=1))


async def leave(chat, story):
    last = as_job(chat, MESSAGES[story], turn_id="m1", retry=Retry(attempts=1))
    if story in ("waiting", "approved"):
        assert (await last).requests
    if story != "waiting":
        with pytest.raises(Exception, match="overloaded"):
            await (approve(chat) if story == "approved" else last)


async def finish(chat, story):
    log = Log(Log.folder / story)
    log.add("repaired")
    if story == "retried":
        await (await chat.turn("m1").job()).retry()
        response = await chat.turn("m1").result()
    else:
        response = await (as_job(chat, "<m2 mail>") if story == "kept" else approve(chat))
    return [response.text, *(line.removeprefix("did ") for line in log.lines() if line.startswith("did "))]


async def main(framework, folder, action):
    Log.folder = Path(folder)
    if hasattr(conversations, "at_most_once"):
        clerks.mail = conversations.at_most_once(clerks.mail)
    place = {"cluster": f"charges-{uuid.uuid4().hex}", "discovery": "none", "state": f"sqlite:///{folder}/state.db"}
    async with ZmqAgentRuntime(**place) as runtime:
        await conversations.host(runtime, clerks.CLERKS[framework], name="clerk", keep_failed=True)
        act = {"leave": leave, "finish": finish}[action]
        outcomes = {story: await act(conversations.Conversation(runtime, "clerk", story), story) for story in MESSAGES}
    print(json.dumps(outcomes))  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
