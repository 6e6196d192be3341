"""In-process gateways, with AutoGen's real gRPC workers."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import grpc
from autogen_core import RoutedAgent, try_get_known_serializers_for_type
from autogen_ext.runtimes.grpc import GrpcWorkerAgentRuntime

from tests.support.clusters import Cluster, within
from tests.support.messages import Number, Text
from zmqagents.gateway.gateway import Gateway
from zmqagents.gateway.settings import GatewaySettings

# Never counted down: gRPC's thread would end with the last of its objects, and the garbage collector hangs if it is the
# one to find that.
grpc.aio.init_grpc_aio()


async def make_worker(address: str, *classes: type[RoutedAgent], **settings: Any) -> GrpcWorkerAgentRuntime:
    """A started worker that hosts each class under its name in lower case."""
    worker = GrpcWorkerAgentRuntime(address, **settings)
    await within(worker.start())
    for message in (Text, Number):  # or it can neither write nor read responses
        worker.add_message_serializer(try_get_known_serializers_for_type(message))
    for cls in classes:
        await within(cls.register(worker, cls.__name__.lower(), cls))
    return worker


class GatewayOfTest:
    """A gateway and its workers; all end with the test."""

    def __init__(self, cluster: Cluster, stack: contextlib.AsyncExitStack) -> None:
        self._cluster = cluster
        self._stack = stack
        self._running: Gateway | None = None
        self.address = ""
        self.member: dict[str, Any] = {}
        """Further settings of its members of the cluster."""

    async def start(self, **settings: Any) -> None:
        """Listen on a free port."""
        chosen = GatewaySettings(**{"bind": "127.0.0.1:0", "no_login": "token" not in settings, **settings})
        seeds = self._cluster.endpoints()
        usual = {"cluster": self._cluster.name, "discovery": "none", "listen": "loopback", "seeds": seeds}
        gateway = Gateway(chosen, {**usual, **self.member})  # type: ignore[typeddict-item]
        self.address = await within(gateway.start())
        self._running = gateway
        self._stack.push_async_callback(self.stop)

    async def stop(self) -> None:
        """End it, if it runs."""
        running, self._running = self._running, None
        if running is not None:
            await within(running.stop())

    async def worker(self, *classes: type[RoutedAgent], **settings: Any) -> GrpcWorkerAgentRuntime:
        """See make_worker."""
        worker = await make_worker(self.address, *classes, **settings)
        self._stack.push_async_callback(stop_worker, worker)
        return worker


async def stop_worker(worker: GrpcWorkerAgentRuntime) -> None:
    """Stop it, if the test has not done so."""
    if worker._running:
        with contextlib.suppress(Exception):  # AutoGen raises here what has ended its connection
            await within(worker.stop())


async def reconnect(worker: GrpcWorkerAgentRuntime) -> None:
    """Open the channel for messages again. AutoGen's runtime in Python doesn't, and the one for .NET does."""
    connection = worker._host_connection
    assert connection is not None
    with contextlib.suppress(grpc.aio.AioRpcError):  # what has ended the connection
        await within(connection._connection_task)
    connection._send_queue = asyncio.Queue()  # the lost connection still takes from the old one
    connection._connection_task = await within(
        connection._connect(connection._stub, connection._send_queue, connection._recv_queue, connection._client_id)
    )
