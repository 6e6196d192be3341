"""Workers of the drop-in share a host with those of release 0.12.0, which read no mistyped dataclass."""

import pytest
from autogen_core import AgentId, DefaultTopicId

from tests.support.clusters import eventually, new_name
from tests.support.drop_in import News, Question, Reader
from tests.support.ports import free_port
from zmqagents import SerializationError
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost
from zmqagents.runtime.serialization.lenient import write_unchecked

pytestmark = [pytest.mark.integration, pytest.mark.slow]

READ = """
import sys
from tests.support.drop_in import News
from zmqagents import SerializationError
from zmqagents.runtime.serialization.registry import PayloadRegistry

registry = PayloadRegistry()
registry.add_class(News)
try:
    print(registry.decode("News", "application/vnd.zmqagents.tagged+json", sys.argv[1].encode()))
except SerializationError:
    print("refused")
"""


@pytest.fixture
def address():
    return f"127.0.0.1:{free_port()}"


@pytest.fixture
def launch_old(launch, package_of, address, monkeypatch):
    environment = {"ZMQAGENTS_CLUSTER": new_name()}
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", environment["ZMQAGENTS_CLUSTER"])

    async def launch_old(**settings):
        source = package_of("0.12.0")
        program = await launch("drop_in", source=source, address=address, environment=environment, **settings)
        await program.report("ready")
        return program

    return launch_old


async def test_old_host_and_worker_exchange_all_but_mistyped_messages_with_a_new_worker(launch_old, address):
    await launch_old()
    old, heard = await launch_old(name="old"), []
    async with GrpcWorkerAgentRuntime(address) as worker:
        await Reader.register(worker, "new", lambda: Reader(heard.append))
        with pytest.raises(SerializationError, match="text: declared str, holds NoneType"):
            await worker.send_message(Question(None), AgentId("old", "default"))
        with pytest.raises(SerializationError, match="text: declared str, holds NoneType"):
            await worker.publish_message(News(None), DefaultTopicId())
        assert await worker.send_message(Question("tea"), AgentId("old", "default")) == Question("old: tea")
        assert await old.ask("call", type="new") == "new: old"
        await old.ask("publish", text="tea")
        await eventually(lambda: heard == ["tea"])


async def test_new_host_tells_an_old_worker_of_one_that_is_blocked(launch_old, address):
    host = GrpcWorkerAgentRuntimeHost(address)
    host.start()
    try:
        blocked = await launch_old(name="blocked")
        await blocked.ask("prompt")
        late = await launch_old(name="late")
        await late.ask("publish", text="tea")
        await blocked.tell("continue")
        assert (await blocked.report("news"))["value"] == "tea"
    finally:
        await host.stop()


def test_mistyped_event_that_is_redirected_to_an_old_worker_is_an_error_there(python):
    assert python("0.12.0", "-c", READ, write_unchecked(News(None)).decode()).strip() == "refused"
