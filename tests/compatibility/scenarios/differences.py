"""Running, failed and paused turns whose tools keep long notes. From release 0.8.0 on, steps store differences."""

import pytest

from tests.compatibility.chats import effects_in, installed, with_logs
from tests.integration.conversations import notebooks
from tests.integration.conversations.conformance.script import Log
from tests.integration.conversations.notebooks import COUNT, FILE, notes_then
from tests.integration.conversations.shops import as_job
from tests.support.clusters import eventually
from zmqagents.conversations import Conversation

RELEASES = ("0.7.0", "0.8.0")

FRAMEWORKS = installed(*notebooks.FRAMEWORKS, "langgraph_state")
NOTES = 2
TAKEN, ANSWER = [f"note {number}" for number in range(NOTES)], f"Heard hi <{NOTES} notes>"
STORIES = ("held", "failed", "paused")


async def start(scene):
    """Returns the conversations and the logs of each framework, in the order of ``STORIES``."""
    runtime = scene.runtime()
    found = []
    for framework in FRAMEWORKS:
        await notebooks.host_notebook(runtime, framework, name=framework)
        keys = [f"{framework}-{story}" for story in STORIES]
        found.append(([Conversation(runtime, framework, key) for key in keys], [Log(Log.folder / key) for key in keys]))
    await runtime.start()
    return found


@with_logs
async def begin(scene):
    for (held, failed, paused), logs in await start(scene):
        await held.submit(notes_then(NOTES, COUNT, hold=NOTES), turn_id="m1")
        await eventually(lambda log=logs[0]: f"model hi {NOTES}" in log.lines())
        with pytest.raises(Exception, match="the model is down"):
            await as_job(failed, notes_then(NOTES, COUNT, fail=True), turn_id="m1")
        assert (await as_job(paused, notes_then(NOTES, FILE))).requests


@with_logs
async def finish(scene):
    for (held, failed, paused), logs in await start(scene):
        logs[0].add("go")
        logs[1].add("repaired")
        await failed.turn("m1").retry()
        assert [(await chat.turn("m1").result()).text for chat in (held, failed)] == [ANSWER] * 2
        [request] = await paused.pending()
        assert (await as_job(paused, answers={request.id: True})).text == ANSWER
        assert list(map(effects_in, logs)) == [TAKEN, TAKEN, [*TAKEN, "file"]]
