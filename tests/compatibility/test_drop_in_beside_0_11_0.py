"""A worker of the drop-in confirms its subscriptions with a process that knows nothing of that."""

import pytest

from tests.support.clusters import eventually, new_name
from tests.support.drop_in import Reader
from tests.support.internals import lifecycle_of
from tests.support.ports import free_port
from zmqagents.drop_in import GrpcWorkerAgentRuntime, GrpcWorkerAgentRuntimeHost

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_old_process_confirms_a_subscription_and_logs_nothing(launch, package_of, monkeypatch):
    cluster, address = new_name(), f"127.0.0.1:{free_port()}"
    monkeypatch.setenv("ZMQAGENTS_CLUSTER", cluster)
    host = GrpcWorkerAgentRuntimeHost(address)
    host.start()
    try:
        async with GrpcWorkerAgentRuntime(address) as worker:
            settings = {"cluster": cluster, "discovery": "none", "broker_url": address}
            old = await launch("publisher", source=package_of("0.11.0"), **settings)
            await old.report("ready")
            await old.ask("log")
            operations = lifecycle_of(worker).running.operations
            try_ask, responses, heard = operations.try_ask, [], []

            async def recorded_ask(*arguments, **options):
                responses.append(await try_ask(*arguments, **options))

            monkeypatch.setattr(operations, "try_ask", recorded_ask)
            await Reader.register(worker, "reader", lambda: Reader(heard.append))
            assert set(responses) == {False}  # "no such subscription", and no error or timeout
            assert await old.ask("publish", text="tea") == []
            await eventually(lambda: heard == ["tea"])
    finally:
        await host.stop()
