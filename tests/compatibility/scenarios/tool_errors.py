"""Turns that wait or have failed after a tool's error.

Release 0.8.0 has noted neither that a model has seen such an error, nor that a tool has begun.
"""

from unittest import mock

import pytest

from tests.compatibility.chats import effects_in, installed, with_logs
from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.shops import as_job
from tests.integration.http import clerks
from zmqagents import Retry, conversations

RELEASES = ("0.8.0",)

FRAMEWORKS = installed(*clerks.CLERKS)
MESSAGES = {
    "waiting": "<m1 mail charge refund>",
    "retried": "<m1 mail charge fail>",
    "approved": "<m1 mail refund charge fail>",
    "kept": "<m1 mail charge fail>",
}


async def approve(chat):
    return await as_job(chat, answers={request.id: True for request in await chat.pending()}, retry=Retry(attempts=1))


async def start(scene):
    runtime = scene.runtime()
    mail = conversations.at_most_once(clerks.mail) if hasattr(conversations, "at_most_once") else clerks.mail

    def factory_of(framework):
        def build():
            with mock.patch.object(clerks, "mail", mail):
                return clerks.CLERKS[framework]()

        return build

    for framework in FRAMEWORKS:
        await conversations.host(runtime, factory_of(framework), name=framework, keep_failed=True)
    await runtime.start()
    return runtime


@with_logs
async def begin(scene):
    runtime = await start(scene)
    for framework in FRAMEWORKS:
        for story, text in MESSAGES.items():
            chat = conversations.Conversation(runtime, framework, f"{framework}-{story}")
            last = as_job(chat, text, turn_id="m1", retry=Retry(attempts=1))
            if story in ("waiting", "approved"):
                assert (await last).requests
            if story != "waiting":
                with pytest.raises(Exception, match="overloaded"):
                    await (approve(chat) if story == "approved" else last)


async def outcome_of(runtime, framework, story):
    chat = conversations.Conversation(runtime, framework, f"{framework}-{story}")
    log = Log(Log.folder / f"{framework}-{story}")
    log.add("repaired")
    if story == "retried":
        await (await chat.turn("m1").job()).retry()
        response = await chat.turn("m1").result()
    else:
        response = await (as_job(chat, "<m2 mail>") if story == "kept" else approve(chat))
    return [response.text, *effects_in(log)]


@with_logs
async def finish(scene):
    runtime = await start(scene)
    for framework in FRAMEWORKS:
        # Release 0.8.0 has undone these frameworks' error results as the turn failed.
        is_undone = scene.is_from_before("0.9.0") and framework in ("openai_agents", "agentchat", "agent_framework")
        charges = ["charge"] * (2 if is_undone else 1)
        assert {story: await outcome_of(runtime, framework, story) for story in MESSAGES} == {
            "waiting": ["Answer-m1", "mail", "charge", "refund"],
            "retried": ["Answer-m1", "mail", *charges],
            "approved": ["Answer-m1", "mail", "refund", *charges],
            "kept": ["Answer-m2", "mail", "charge"],
        }, framework
