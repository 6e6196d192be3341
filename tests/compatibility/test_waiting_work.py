"""The waiting jobs and open requests that a release stored or exported are finished, and no step is repeated."""

import contextlib
import json
import shutil
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

import pytest
import pytest_asyncio

from tests.compatibility import claims, helpdesk
from tests.compatibility.releases import each_release, run_python
from tests.support.clusters import new_cluster, within
from tests.support.commands import run
from tests.support.databases import PostgresqlServer, RedisServer, running
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import InputRequiredError

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SERVERS = {"redis": RedisServer, "postgresql": PostgresqlServer}
KINDS = ["sqlite", "export", *(pytest.param(engine, marks=pytest.mark.soak) for engine in SERVERS)]
each_framework = pytest.mark.parametrize("framework", helpdesk.FRAMEWORKS)


@dataclass
class Upgraded:
    """Today's runtime on a store of the release, and the log of both."""

    runtime: ZmqAgentRuntime
    log: Path

    def chat(self, framework, case):
        return helpdesk.chat(self.runtime, framework, case)

    def calls(self, chat):
        return claims.logged(self.log, chat.id)


@pytest.fixture(scope="module", params=each_release("0.3.0"))
def package(request, package_of):
    return package_of(request.param)


def fill(package, url, log):
    run_python(package, "-m", "tests.compatibility.waiting_work", url, log, timeout_s=4 * DEADLINE_S)


@pytest.fixture(scope="module")
def sqlite_folder(package, tmp_path_factory):
    """The store ``state.db`` as the crash left it, and its ``log``."""
    folder = tmp_path_factory.mktemp("crashed")
    fill(package, f"sqlite://{folder}/state.db", folder / "log")
    return folder


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=KINDS)
async def upgraded(request, package, tmp_path_factory):
    folder = tmp_path_factory.mktemp("upgraded")
    url, log = f"sqlite://{folder}/state.db", folder / "log"
    async with contextlib.AsyncExitStack() as stack:
        if request.param in ("sqlite", "export"):
            shutil.copytree(request.getfixturevalue("sqlite_folder"), folder, dirs_exist_ok=True)
        else:
            server = stack.enter_context(running(SERVERS[request.param]()))
            url = server.fresh_url()
            fill(package, url, log)
        if request.param == "export":
            export = run_python(package, "-m", "zmqagents", "state", "export", "--state", url)
            url = f"sqlite://{folder}/imported.db"
            imported = await run("state", "import", "-", "--state", url, text=export)
            assert imported.status == 0, imported.stderr
        runtime = (await stack.enter_async_context(new_cluster())).make(state=url)
        await claims.host_adjusters(runtime, log)
        await helpdesk.host_desks(runtime, log)
        await within(runtime.start())
        yield Upgraded(runtime, log)


async def answer(chat, value):
    """The response to answering the one open request."""
    [request] = await within(chat.pending())
    return await within((await within(chat.answer({request.id: value}))).result())


async def test_jobs_that_wait_for_a_signal_finish(upgraded):
    await within(claims.finish_waiting(upgraded.runtime, upgraded.log))


async def test_sleep_ends_at_its_stored_deadline(upgraded):
    assert await within(claims.job_of(upgraded.runtime, "short_sleep").result()) == "'after'"
    assert claims.logged(upgraded.log, "short_sleep") == ["after", "before"]

    sleeper = claims.job_of(upgraded.runtime, "long_sleep")
    [wait] = (await within(claims.until_waiting(sleeper, "pause"))).waiting_for
    assert (wait.deadline - datetime.now(timezone.utc)).days == 6
    assert (await sleeper.steps())[0].name == "before"
    assert claims.logged(upgraded.log, "long_sleep") == ["before"]


async def test_interrupted_parent_finds_its_waiting_child(upgraded):
    await claims.job_of(upgraded.runtime, "guardian/child").signal("go", "yes")
    assert await within(claims.job_of(upgraded.runtime, "guardian").result()) == repr(("open", repr(("ask", "yes"))))
    assert [claims.logged(upgraded.log, job) for job in ("guardian", "guardian/child")] == [["open"], ["ask"]]


BEFORE_REFUND = ["model-1-0", "stock", "model-1-1", "model-2-0", "lookup", "model-2-1"]


@each_framework
async def test_open_approval_is_granted(upgraded, framework):
    chat = upgraded.chat(framework, "approved")
    assert [(request.kind, request.tool) for request in await within(chat.pending())] == [("approval", "refund")]
    with pytest.raises(InputRequiredError):
        await within(chat.send("stock"))
    assert (await answer(chat, True)).text == "stock / lookup refund <lookup> <refund>"
    assert (await within(chat.send("stock", turn_id="first"))).text == "stock <stock>"
    assert upgraded.calls(chat) == sorted([*BEFORE_REFUND, "refund", "model-2-2"])

    assert (await within(chat.send("lookup"))).text == "stock / lookup refund / lookup <lookup>"
    said = [entry.text for entry in await within(chat.history()) if entry.role == "user" and entry.text]
    assert said == ["stock", "lookup refund", "lookup"]


@each_framework
async def test_open_approval_is_denied(upgraded, framework):
    chat = upgraded.chat(framework, "denied")
    assert (await answer(chat, False)).text == "stock / lookup refund <lookup>"
    assert upgraded.calls(chat) == sorted([*BEFORE_REFUND, "model-2-2"])


@each_framework
async def test_open_approval_is_dismissed(upgraded, framework):
    chat = upgraded.chat(framework, "dismissed")
    await within(chat.dismiss())
    assert (await within(chat.send("stock"))).text == "stock / stock <stock>"
    assert "refund" not in upgraded.calls(chat)


@each_framework
async def test_tool_that_asks_again_still_has_its_first_answer(upgraded, framework):
    chat = upgraded.chat(framework, "asking")
    assert (await answer(chat, True)).text == "lookup,close <close-moved> <lookup>"
    assert upgraded.calls(chat) == ["close-moved", "lookup", "model-1-0", "model-1-2"]


@each_framework
async def test_interrupted_turn_continues_after_its_finished_calls(upgraded, framework):
    chat = upgraded.chat(framework, "interrupted")
    assert (await within(chat.turn("first").result())).text == "lookup,stock ship <lookup> <ship> <stock>"
    assert upgraded.calls(chat) == ["lookup", "model-1-0", "model-1-2", "model-1-3", "ship", "stock"]


@pytest.mark.parametrize(("case", "answers"), [("question", ["Order 7", True]), ("breakpoint", [True])])
async def test_graph_continues_from_its_interrupt(upgraded, case, answers):
    chat = upgraded.chat("graph", case)
    responses = [await answer(chat, value) for value in answers]
    assert json.loads(responses[-1].text) == ["Hello", "<draft>", "Order 7"]
    assert upgraded.calls(chat) == ["draft", "send"]
