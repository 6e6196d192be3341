"""Leaves turns with non-ASCII data and a file unfinished, or finishes them. It also runs on release 0.8.0."""

import asyncio
import json
import logging.handlers
import re
import sys
import uuid

from tests.integration.conversations import real_clients
from tests.support.strict_provider import ANSWER, StrictProvider
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Conversation, File, ask, host

MESSAGE = {"data": {"city": "東京"}, "files": [File("text/csv", b"teapot,4711")], "turn_id": "m1"}


async def confirm() -> str:
    """Asks the user."""
    return str(await ask("Sure?", kind="approval"))


async def leave(shop, story):
    if story == "failed":
        await shop.fail(["pay"], **MESSAGE)
    else:
        assert (await (await shop.submit(["pay"], [story], **MESSAGE)).result()).requests


async def finish(shop, story):
    if story == "failed":
        turn = shop.chat.turn("m1")
        await (await turn.job()).retry()
    else:
        turn = await shop.submit(answers={request.id: True for request in await shop.chat.pending()})
    assert (await turn.result()).text.endswith(ANSWER)
    assert not (await turn.status()).warnings


async def main(framework, folder, action):
    provider, cities, log = StrictProvider(), [], logging.handlers.BufferingHandler(1_000)
    logging.getLogger("zmqagents").addHandler(log)
    shop = real_clients.Shop(None, provider)
    tools, guarded = shop.tools()
    build = getattr(real_clients, framework)
    async with ZmqAgentRuntime(cluster=uuid.uuid4().hex, discovery="none", state=f"sqlite:{folder}/s.db") as runtime:
        await host(runtime, lambda: build("completions", provider.url, [*tools, confirm], guarded), name="shop")
        for story in ("confirm", "refund", "failed"):
            shop.chat = Conversation(runtime, "shop", story)
            await {"leave": leave, "finish": finish}[action](shop, story)
            cities += re.findall(r'"city": "(.*?)"', str(json.loads(provider.prompts[-1])))
    await provider.close()
    logging.getLogger("zmqagents").removeHandler(log)
    # Every restart warns of the factory's objects, and a busy machine may cause warnings about the runtime.
    lines = (line for line in map(log.format, log.buffer) if "gets a new agent from its factory" not in line)
    warnings = [line for line in lines if re.search("shop|replay|step", line)]
    report = {"cities": cities, "model_calls": len(provider.prompts), "tools": shop.results, "warnings": warnings}
    print(json.dumps(report))  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
