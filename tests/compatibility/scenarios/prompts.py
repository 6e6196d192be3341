"""Waiting and failed turns with non-ASCII data and a text file.

Release 0.8.0 has escaped the data in three frameworks, and sent no text file in Agent Framework. A replay has to give
the model the same prompt.
"""

import contextlib
import json
import re
import warnings

from tests.compatibility.chats import installed
from tests.differential.harness import warnings_logged
from tests.integration.conversations import real_clients
from tests.support.strict_provider import ANSWER, StrictProvider
from zmqagents.conversations import Conversation, File, ask, host

RELEASES = ("0.8.0",)

FRAMEWORKS = installed(*(build.__name__ for build in real_clients.APIS))
MESSAGE = {"data": {"city": "東京"}, "files": [File("text/csv", b"teapot,4711")], "turn_id": "m1"}
STORIES = ("confirm", "refund", "failed")


async def confirm() -> str:
    """Asks the user."""
    return str(await ask("Sure?", kind="approval"))


@contextlib.asynccontextmanager
async def shop_of(runtime, framework):
    shop = real_clients.Shop(None, StrictProvider())
    tools, guarded = shop.tools()
    build = getattr(real_clients, framework)
    try:
        await host(runtime, lambda: build("completions", shop.provider.url, [*tools, confirm], guarded), name=framework)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "OpenAI may require a filename")
            yield shop
    finally:
        await shop.provider.close()


def city_in_last_prompt(shop):
    [city] = re.findall(r'"city": "(.*?)"', str(json.loads(shop.provider.prompts[-1])))
    return city


async def begin(scene):
    runtime = scene.runtime()
    await runtime.start()
    for framework in FRAMEWORKS:
        async with shop_of(runtime, framework) as shop:
            for story in STORIES:
                shop.chat = Conversation(runtime, framework, story)
                if story == "failed":
                    await shop.fail(["pay"], **MESSAGE)
                else:
                    assert (await (await shop.submit(["pay"], [story], **MESSAGE)).result()).requests
                (scene.folder / f"{framework}-{story}").write_text(city_in_last_prompt(shop), encoding="utf-8")


async def continue_turn(shop, story):
    if story == "failed":
        turn = shop.chat.turn("m1")
        await (await turn.job()).retry()
    else:
        turn = await shop.submit(answers={request.id: True for request in await shop.chat.pending()})
    assert (await turn.result()).text.endswith(ANSWER)
    assert not (await turn.status()).warnings


async def finish(scene):
    runtime = scene.runtime()
    await runtime.start()
    for framework in FRAMEWORKS:
        with warnings_logged() as log:
            async with shop_of(runtime, framework) as shop:
                for story in STORIES:
                    shop.chat = Conversation(runtime, framework, story)
                    await continue_turn(shop, story)
                    city = (scene.folder / f"{framework}-{story}").read_text(encoding="utf-8")
                    assert city_in_last_prompt(shop) == city, (framework, story)
                    assert city == "東京" or scene.is_from_before("0.9.0")
        assert (len(shop.provider.prompts), shop.results) == (len(STORIES), ["Refund 815"]), framework
        # Every restart warns of the factory's objects, and a busy machine may cause warnings about the runtime.
        lines = [line for line in log if "gets a new agent from its factory" not in line]
        assert not [line for line in lines if re.search(f"{framework}/|replay|step", line)]
