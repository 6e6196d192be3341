"""A runtime for each session, with real sockets and threads, through each way to create one."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.agents import Echo
from tests.support.clusters import new_name, within
from tests.support.ports import free_port
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime, create_distributed_runtime
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost, SingleThreadedAgentRuntime
from zmqagents.errors import ConfigError

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("create", [ZmqAgentRuntime, create_distributed_runtime, SingleThreadedAgentRuntime])
async def test_second_session_is_refused_under_default_settings(create):
    name = new_name()
    first, second = create(cluster=name), create(cluster=name)
    for runtime in (first, second):
        await Echo.register(runtime, "echo", Echo)
    async with first:
        with pytest.raises(ConfigError, match="a key for each user"):
            second.start()


async def test_grpc_worker_cannot_register_a_type_again_as_in_autogen(monkeypatch):
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", new_name())
    address = f"localhost:{free_port()}"
    host = GrpcWorkerAgentRuntimeHost(address)
    host.start()
    try:
        async with GrpcWorkerAgentRuntime(address) as first, GrpcWorkerAgentRuntime(address) as second:
            await Echo.register(first, "echo", Echo)
            with pytest.raises(ConfigError, match="Agent type echo already registered"):
                await Echo.register(second, "echo", Echo)
    finally:
        await host.stop()


@pytest.mark.parametrize("is_late", [False, True], ids=["start", "registration"])
def test_one_of_several_threads_wins(is_late):
    name, together = new_name(), threading.Barrier(4, timeout=DEADLINE_S)

    async def session():
        runtime = ZmqAgentRuntime(cluster=name, discovery="none", port=free_port())
        steps = [lambda: Echo.register(runtime, "echo", Echo), runtime.start]
        first, second = reversed(steps) if is_late else steps
        await within(first())
        together.wait()
        try:
            await within(second())
        except ConfigError:
            return "refused"
        else:
            return "hosts"
        finally:
            together.wait()
            await runtime.close()

    with ThreadPoolExecutor(together.parties) as threads:
        outcomes = threads.map(asyncio.run, [session() for _ in range(together.parties)])
    assert sorted(outcomes) == ["hosts", "refused", "refused", "refused"]


def test_runtime_whose_loop_has_ended_does_not_count():
    name = new_name()

    async def session():
        runtime = ZmqAgentRuntime(cluster=name, discovery="none", port=free_port())
        await Echo.register(runtime, "echo", Echo)
        await runtime.start()
        return runtime

    first, second = asyncio.run(session()), asyncio.run(session())
    assert first.config.instance_id != second.config.instance_id
