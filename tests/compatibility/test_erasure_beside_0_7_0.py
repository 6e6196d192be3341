"""Release 0.7.0 writes no links. We still erase what it has stored, and it purges and erases the links of ours."""

import asyncio

import pytest
from autogen_core import AgentId

from tests.compatibility.releases import run_python
from tests.integration.http.test_users import Archive, dump_of, invoke, traces_in, until
from tests.support.clusters import within
from tests.support.internals import registry_of
from zmqagents.runtime.durable.hosts.backfill import has_all_links

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# It leaves a job at a shared agent, and a notification that waits for a retry.
ROLLBACK = """
import asyncio, sys
from autogen_core import AgentId, MessageContext, RoutedAgent, rpc
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import Adapter, Conversation, TurnResponse, TurnResult, host

class Clerk(Adapter):
    accepts = classmethod(lambda cls, agent: True)

    async def run(self, turn):
        return TurnResult(None, TurnResponse("Done"))

class Echo(RoutedAgent):
    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> None:
        await Conversation(self.runtime, "clerk", "shared").send("Hello")
        await Conversation(self.runtime, "clerk", "shared").delete()

async def main(cluster, store):
    notified = asyncio.Event()

    async def notify(ended):
        notified.set()
        raise ConnectionError

    async with ZmqAgentRuntime(cluster=cluster, discovery="none", listen="loopback", state=store) as runtime:
        await host(runtime, object(), name="clerk", adapter=Clerk, on_turn_ended=notify)
        await Echo.register(runtime, "echo", lambda: Echo("Echo"))
        await (await runtime.submit("secret-of-ann", AgentId("echo", "shared"), user="ann")).result()
        await notified.wait()

asyncio.run(main(*sys.argv[1:]))
"""
UPKEEP = """
import asyncio, sys
from contextlib import redirect_stdout
from zmqagents.cli.main import app
from zmqagents.runtime.durable.retention import purge
from zmqagents.runtime.schema import purged_queues
from zmqagents.state import open_store

store, export = sys.argv[1:]
with open(export, "w") as file, redirect_stdout(file):
    app(["state", "export", "--state", store], standalone_mode=False)
app(["state", "forget", "--user", "ann", "--state", store], standalone_mode=False)

async def purge_all():
    opened = open_store(store)
    for now_ms in (1 << 50, 1 << 51):  # the first round deletes the jobs
        for queue in purged_queues(by_sweep=True):
            await purge(opened, queue, now_ms)
    await opened.close()

if export.endswith("purged"):
    asyncio.run(purge_all())
"""


@pytest.fixture
async def store(cluster, tmp_path):
    """A store with a complete index, and a job of Ann and of Bob at a shared agent."""
    url = f"sqlite://{tmp_path}/state.db"
    worker = await cluster.host(state=url)
    await Archive.register(worker, "archive", Archive)
    for user in ("ann", "bob"):
        job = await worker.submit(f"secret-of-{user}", AgentId("archive", "shared"), user=user)
        await within(job.result())
    await until(lambda: has_all_links(registry_of(worker).store))
    await within(worker.close())
    return url


async def test_user_is_erased_after_a_rollback(cluster, package_of, store):
    await asyncio.to_thread(run_python, package_of("0.7.0"), "-c", ROLLBACK, cluster.name, store)
    assert any("TurnEnded" in line for line in traces_in(store, "ann"))
    assert (await invoke("state", "forget", "--user", "ann", "--state", store)).exit_code == 0
    assert traces_in(store, "ann") == []


@pytest.mark.soak
async def test_old_release_erases_and_purges_links_and_its_export_is_linked_again(package_of, store, tmp_path):
    await asyncio.to_thread(run_python, package_of("0.7.0"), "-c", UPKEEP, store, tmp_path / "export")
    assert traces_in(store, "ann") == []
    assert (await invoke("state", "import", str(tmp_path / "export"), "--state", store)).exit_code == 0
    assert any("@links/" in line for line in traces_in(store, "ann"))
    await asyncio.to_thread(run_python, package_of("0.7.0"), "-c", UPKEEP, store, tmp_path / "purged")
    assert [line for line in dump_of(store) if "@links/" in line] == []
