"""No edit uses an outdated undo, after a rollback to release 0.7.0, which drops all but the last."""

import re

import pytest

from tests.compatibility.chats import installed, with_logs
from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.shops import as_job
from tests.integration.http.clerks import CLERKS
from zmqagents import ReplaceRefusedError
from zmqagents.conversations import Conversation, host

PREPARED_BY = "0.13.0"
RELEASES = ("0.7.0",)
ROLLS_BACK = False

FRAMEWORKS = installed(*CLERKS)


async def start(scene):
    runtime = scene.runtime()
    options = {} if scene.half == "begin" and scene.is_from_before("0.8.0") else {"max_replaceable": 20}
    for framework in FRAMEWORKS:
        await host(runtime, CLERKS[framework](), name=framework, **options)
    await runtime.start()
    return runtime, {framework: Conversation(runtime, framework, framework) for framework in FRAMEWORKS}


async def say(chat, name, **options):
    await as_job(chat, f"<{name}>", turn_id=name, **options)


@with_logs
async def prepare(scene):
    runtime, chats = await start(scene)
    for chat in chats.values():
        await say(chat, "m1")
        await say(chat, "m2")
    await runtime.stop()


@with_logs
async def begin(scene):
    for chat in (await start(scene))[1].values():
        await say(chat, "m3", replaces="m2")
        await say(chat, "m4")
        await say(chat, "m5")


@with_logs
async def finish(scene):
    for framework, chat in (await start(scene))[1].items():
        await say(chat, "m6")
        if scene.is_from_before("0.8.0"):
            with pytest.raises(ReplaceRefusedError, match="only the last 2 messages"):
                await chat.send("<m9>", replaces="m1", through="m6", force=True)
            await say(chat, "m7", replaces="m5", through="m6")
            expected = ["<m1>", "<m3>", "<m4>", "<m7>"]
        else:
            await say(chat, "m7", replaces="m3", through="m6")
            expected = ["<m1>", "<m7>"]
        prompt = Log(Log.folder / framework).lines()[-1]
        assert list(dict.fromkeys(re.findall(r"<m\d>", prompt))) == expected, framework
