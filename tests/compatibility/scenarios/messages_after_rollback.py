"""A history keeps its messages and reasoning through a rollback to release 0.5.0, which knows neither."""

from tests.compatibility.chats import with_logs
from tests.integration.conversations.conformance import with_langgraph
from tests.integration.conversations.conformance.script import Log, call, plan
from tests.integration.conversations.histories import outlines
from tests.support.clusters import eventually
from zmqagents.conversations import Conversation, host

PREPARED_BY = "0.13.0"
RELEASES = ("0.5.0",)
ROLLS_BACK = False


def message(say, **options):
    return plan(say, [call("work", key=say, after="")], talks=True, **options)


async def start(scene, **options):
    runtime = scene.runtime(drain_timeout_s=0.1)
    await host(runtime, with_langgraph.plain, name="shop", **options)
    await runtime.start()
    return runtime, Conversation(runtime, "shop", "ann"), Log(Log.folder / "ann")


@with_logs
async def prepare(scene):
    runtime, chat, log = await start(scene, reasoning=True)
    await chat.send(message("a"))
    await chat.submit(message("b", hold=1), turn_id="b")
    await eventually(lambda: "model b 1" in log.lines())
    await runtime.close()


@with_logs
async def begin(scene):
    _, chat, log = await start(scene)
    log.add("go")
    await chat.turn("b").result()
    assert [log.lines().count(line) for line in ("model b 0", "start b")] == [1, 1]


@with_logs
async def finish(scene):
    _, chat, _ = await start(scene)
    await chat.send(message("c"))
    first, second, third = await outlines(chat)
    assert first == ["(Hmm 0)", "Round 0.", "work: <a>", "(Hmm 1)", "Heard a <a>"]
    assert second[-1] == "Heard a b <b>"
    assert (len(second) == 1) == scene.is_from_before("0.6.0")
    assert third == ["Round 0.", "work: <c>", "Heard a b c <c>"]
