"""A tool has paid, and then its exception has failed the turn. Release 0.9.0 doesn't note that the tool has raised."""

import contextlib
import json

from tests.compatibility.chats import effects_in, http_client, installed, with_logs
from tests.integration.conversations.conformance.script import Log
from tests.integration.http.clerks import CLERKS, IN_DOUBT
from tests.integration.http.doors import A2aDoor, JsonDoor
from zmqagents.conversations import host
from zmqagents.http import user_key

RELEASES = ("0.9.0",)

FRAMEWORKS = installed("pydantic_ai", "langgraph", "openai_agents", "agent_framework")
DOORS = {"ann": A2aDoor, "bob": A2aDoor, "eve": JsonDoor}


@contextlib.asynccontextmanager
async def users_of(scene, framework):
    """Yields the door and the log of Ann, Bob and Eve."""
    async with scene.runtime() as runtime, contextlib.AsyncExitStack() as stack:
        await host(runtime, CLERKS[framework](), name="clerk")
        users = []
        for name, door in DOORS.items():
            client = await stack.enter_async_context(http_client(runtime, "clerk", f"{framework}-{name}"))
            users.append((door(client), Log(Log.folder / user_key(f"{framework}-{name}", "c"))))
        yield users


@with_logs
async def begin(scene):
    for framework in FRAMEWORKS:
        async with users_of(scene, framework) as ((ann, ann_log), *approvers):
            ann_log.add("bank raises")
            await ann.send("<m1 mail>")
            for door, log in approvers:
                await door.send("<m1 refund>")
                log.add("bank raises")
                await door.decide(True)
            (scene.folder / f"{framework}-task").write_text(json.dumps({"id": approvers[0][0].task["id"]}))


async def outcome(door, log):
    """Asks for a tool again. Returns the number of payments, and whether the model was told of the doubt."""
    log.add("bank responds")
    await door.send("<m2 mail>")
    assert "Answer-m2" in await door.reload()
    return len(effects_in(log)), IN_DOUBT in log.lines()[-1]


@with_logs
async def finish(scene):
    first_failure = (2, False) if scene.is_from_before("0.10.0") else (1, True)
    for framework in FRAMEWORKS:
        async with users_of(scene, framework) as users:
            _, (bob, _), (eve, _) = users
            bob.task = json.loads((scene.folder / f"{framework}-task").read_text())
            await bob.decide(False)
            await eve.decide(True)  # it pays and raises again
            await eve.decide(False)
            assert [await outcome(*user) for user in users] == [first_failure, first_failure, (2, True)], framework
