"""Clusters of which every node is a runtime of the test's own process: real sockets, one event loop.

Nodes find each other by seeds, so that no test depends on what else speaks mDNS on this host.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from autogen_core import RoutedAgent

from tests.support.internals import lifecycle_of, registry_of
from tests.support.timeouts import DEADLINE_S
from zmqagents import ZmqAgentRuntime
from zmqagents.protocol.node import Node
from zmqagents.protocol.wire.records import Phase


async def within[T](awaitable: Awaitable[T], deadline_s: float = DEADLINE_S) -> T:
    """Await with a deadline; TimeoutError past it."""
    return await asyncio.wait_for(awaitable, deadline_s)


async def eventually(condition: Callable[[], object], deadline_s: float = DEADLINE_S) -> None:
    """Return once the condition holds. AssertionError past the deadline."""
    loop = asyncio.get_running_loop()
    until = loop.time() + deadline_s
    while not condition():
        assert loop.time() < until, "it did not happen in time"
        await asyncio.sleep(0.005)


def new_name() -> str:
    """A unique cluster name."""
    return f"test-{uuid.uuid4().hex[:16]}"


def node_of(runtime: ZmqAgentRuntime) -> Node:
    """The protocol node of a started runtime."""
    running = lifecycle_of(runtime).running
    assert running is not None, "not started"
    return running.node


def joined_peers(runtime: ZmqAgentRuntime) -> int:
    """How many peers the runtime knows to have joined. ``peers()`` lists them earlier, before they get any agents."""
    node = node_of(runtime)
    return sum(record.phase is not Phase.JOINING for record in node.membership.live() if record.node_id != node.node_id)


def endpoint_of(runtime: ZmqAgentRuntime) -> str:
    """Where a started runtime listens."""
    return node_of(runtime).record.endpoints[0]


def gossip_endpoint_of(runtime: ZmqAgentRuntime) -> str:
    """Where a started runtime publishes its gossip."""
    return node_of(runtime).record.gossip_endpoints[0]


def strays_of(runtime: ZmqAgentRuntime) -> int:
    """How much illegal input a started runtime has dropped."""
    return node_of(runtime).counters.invalid_messages


def instance_of(runtime: ZmqAgentRuntime, key: str) -> Any:
    """The agent ``type/key`` that is active in that runtime."""
    return registry_of(runtime).catalog.instances[key]


async def activated(runtime: ZmqAgentRuntime, key: str) -> Any:
    """The agent ``type/key``, once a message that may still be on its way has activated it in that runtime."""
    await eventually(lambda: key in registry_of(runtime).catalog.instances)
    return instance_of(runtime, key)


@contextlib.asynccontextmanager
async def other_program() -> AsyncIterator[str]:
    """The endpoint of a service that waits for a line to end, as web servers do."""
    with socket.create_server(("127.0.0.1", 0)) as listener:  # the kernel accepts its connections
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


class Cluster:
    """One cluster; closing it closes everything that was created in it."""

    def __init__(self, name: str | None = None) -> None:
        self.name = name or new_name()
        self._made: list[ZmqAgentRuntime] = []

    def make(self, **settings: Any) -> ZmqAgentRuntime:
        """A runtime that is not started; its seeds are the nodes that run already, unless it uses mDNS."""
        label = f"node-{len(self._made) + 1}"
        defaults = {"cluster": self.name, "instance_id": label, "discovery": "none", "listen": "loopback"}
        settings = {**defaults, **settings}
        if settings["discovery"] == "none":
            settings.setdefault("seeds", self.endpoints())
        made = ZmqAgentRuntime(**settings)
        self._made.append(made)
        return made

    def endpoints(self) -> list[str]:
        """The endpoints of the running nodes."""
        return [endpoint_of(one) for one in self._made if lifecycle_of(one).running is not None]

    async def host(self, *classes: type[RoutedAgent], **settings: Any) -> ZmqAgentRuntime:
        """A started runtime that hosts each class under its name in lower case."""
        runtime = self.make(**settings)
        for cls in classes:
            await cls.register(runtime, cls.__name__.lower(), cls)
        await within(runtime.start())
        return runtime

    async def pair(self, *classes: type[RoutedAgent], **settings: Any) -> tuple[ZmqAgentRuntime, ZmqAgentRuntime]:
        """A host of the classes, and a node that hosts nothing; each knows the other."""
        host = await self.host(*classes, **settings)
        caller = await self.host(**settings)
        await eventually(lambda: joined_peers(host) == 1)
        return host, caller

    async def close(self) -> None:
        """Stop whatever still runs."""
        async with contextlib.AsyncExitStack() as stack:
            for runtime in self._made:
                stack.push_async_callback(within, runtime.close())


@contextlib.asynccontextmanager
async def new_cluster(name: str | None = None) -> AsyncIterator[Cluster]:
    """A cluster that is gone when the block is left."""
    cluster = Cluster(name)
    try:
        yield cluster
    finally:
        await cluster.close()
