"""The journals, cron reminders, approvals and users that release 0.4.0 stored or exported are continued."""

import contextlib
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest
import pytest_asyncio

from tests.compatibility import expenses
from tests.compatibility.releases import run_python
from tests.support.clusters import new_cluster, within
from tests.support.commands import run
from tests.support.databases import PostgresqlServer, RedisServer, running
from zmqagents import JobNotFoundError, ZmqAgentRuntime

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

SERVERS = {"redis": RedisServer, "postgresql": PostgresqlServer}


@dataclass
class Upgraded:
    """Today's runtime on a store of the release, and the log of both."""

    runtime: ZmqAgentRuntime
    url: str
    log: Path

    def job(self, name):
        return self.runtime.job(expenses.accountant(name), name)

    async def command(self, *arguments):
        done = await run(*arguments, "--state", self.url, "--json")
        assert done.status == 0, done.stdout + done.stderr
        return done.document

    async def approvals_of(self, name):
        return (await self.command("approvals", "list", f"accountant/{name}"))["approvals"]


def fill(package, url, log):
    assert run_python(package, "-c", "from tests.compatibility.expenses import main; main()", url, log) == "0.4.0\n"


@pytest.fixture(scope="module")
def sqlite_folder(package_0_4_0, tmp_path_factory):
    """The store ``state.db`` as the crash left it, and its ``log``."""
    folder = tmp_path_factory.mktemp("crashed")
    fill(package_0_4_0, f"sqlite://{folder}/state.db", folder / "log")
    return folder


@pytest_asyncio.fixture(scope="module", loop_scope="module", params=["sqlite", "export", *SERVERS])
async def upgraded(request, package_0_4_0, tmp_path_factory):
    folder = tmp_path_factory.mktemp("upgraded")
    url, log = f"sqlite://{folder}/state.db", folder / "log"
    async with contextlib.AsyncExitStack() as stack:
        if request.param in SERVERS:
            url = stack.enter_context(running(SERVERS[request.param]())).fresh_url()
            fill(package_0_4_0, url, log)
        else:
            shutil.copytree(request.getfixturevalue("sqlite_folder"), folder, dirs_exist_ok=True)
        if request.param == "export":
            export = run_python(package_0_4_0, "-m", "zmqagents", "state", "export", "--state", url)
            url = f"sqlite://{folder}/imported.db"
            imported = await run("state", "import", "-", "--state", url, text=export)
            assert imported.status == 0, imported.stderr
        runtime = (await stack.enter_async_context(new_cluster())).make(state=url)
        await expenses.host_accountants(runtime, log)
        await within(runtime.start())
        yield Upgraded(runtime, url, log)


@pytest.mark.parametrize("name", expenses.STORIES)
async def test_story_that_the_release_began_is_finished(upgraded, name):
    await within(expenses.story(upgraded.runtime, upgraded.log, name).finish())


async def test_operator_finds_and_answers_a_stored_request(upgraded):
    [request] = await upgraded.approvals_of("for-operator")
    shown = {name: request[name] for name in ("user", "approvers", "text", "arguments")}
    assert shown == {"user": "ann", "approvers": "managers", "text": "Pay the hotel?", "arguments": {"eur": 90}}
    await upgraded.command("approvals", "answer", request["id"], "false", "--user", "olga")
    await upgraded.job("for-operator").signal("go")
    assert await within(upgraded.job("for-operator").result()) == repr((False, "ann", ["managers", "sales"]))


async def test_forgetting_a_user_deletes_the_stored_job_and_request_of_that_user_alone(upgraded):
    assert [request["user"] for request in await upgraded.approvals_of("for-deletion")] == ["carol"]
    await upgraded.command("state", "forget", "--user", "carol")
    assert await upgraded.approvals_of("for-deletion") == []
    with pytest.raises(JobNotFoundError):
        await upgraded.job("for-deletion").status()
    assert (await upgraded.job("for-operator").status()).state in ("waiting", "succeeded")
