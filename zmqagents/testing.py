"""A pytest plugin that gives each test an isolated cluster, and always stops its runtimes.

Enable it with ``pytest_plugins = ["zmqagents.testing"]`` in a conftest.py or a test module::

    async def test_worker_responds(agent_cluster):
        host, caller = agent_cluster.runtime(), agent_cluster.runtime()

The runtimes communicate as separate processes would. They find each other at reserved ports, without multicast, so
concurrent test runs never meet.

(PYTEST_DONT_REWRITE: there are no assertions here, and a conftest.py may import this before pytest does.)
"""

from __future__ import annotations

import asyncio
import socket
import sys
import uuid
from collections.abc import AsyncIterator
from typing import TYPE_CHECKING, Any

from typing_extensions import Self, Unpack

from zmqagents.config import VARIABLES, RuntimeConfig, Settings

if TYPE_CHECKING:
    from types import TracebackType

    from zmqagents.runtime.runtime import ZmqAgentRuntime

try:
    from pytest_asyncio import fixture
except ModuleNotFoundError:
    try:  # anyio's plugin takes pytest's own
        from pytest import fixture  # type: ignore[no-redef]  # noqa: PT013
    except ModuleNotFoundError:  # AgentCluster also serves other test frameworks
        from contextlib import asynccontextmanager as fixture  # type: ignore[no-redef]

__all__ = ["AgentCluster", "agent_cluster"]


class AgentCluster:
    """An isolated cluster for one test. Without pytest, use ``async with AgentCluster() as cluster``."""

    def __init__(self) -> None:
        self.name = f"test-{uuid.uuid4().hex[:16]}"
        self._runtimes: list[ZmqAgentRuntime] = []
        self._ports = [_ReservedPort()]

    def runtime(self, **settings: Unpack[Settings]) -> ZmqAgentRuntime:
        """Create a runtime in this cluster, without starting it.

        Args:
            **settings: Settings for this runtime alone. Environment variables are ignored.
        """
        from zmqagents.runtime.runtime import ZmqAgentRuntime  # noqa: PLC0415 - AutoGen only where it is used

        number = len(self._runtimes)
        if number == len(self._ports):
            self._ports.append(_ReservedPort())
        defaults = RuntimeConfig()
        chosen: dict[str, Any] = {name: getattr(defaults, name) for name in VARIABLES}
        chosen |= {
            "cluster": self.name,
            "instance_id": f"runtime-{number + 1}",
            "discovery": "none",
            "seeds": [port.endpoint for port in self._ports[:number]],
            "port": self._ports[number].number,
            **settings,
        }
        self._runtimes.append(ZmqAgentRuntime(**chosen))
        return self._runtimes[-1]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that make a subprocess join this cluster."""
        return {
            **dict.fromkeys((*VARIABLES.values(), "ZMQAGENTS_CLUSTER_KEY_FILE"), ""),
            "ZMQAGENTS_CLUSTER": self.name,
            "ZMQAGENTS_DISCOVERY": "none",
            "ZMQAGENTS_LISTEN": "loopback",
            "ZMQAGENTS_SEEDS": self._ports[0].endpoint,
            "ZMQAGENTS_STATE": "memory",
        }

    async def close(self) -> None:
        """Close all runtimes concurrently, then raise the first error, if any."""
        try:
            outcomes = await asyncio.gather(*(one.close() for one in self._runtimes), return_exceptions=True)
        finally:
            for port in self._ports:
                port.release()
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


class _ReservedPort:
    """Reserves a port of 127.0.0.1.

    Linux lets ZeroMQ listen on a port that another socket has bound, as long as that socket doesn't listen itself.
    Other systems don't, so there the port is only chosen, and released at once.
    """

    def __init__(self) -> None:
        self._socket = socket.socket()
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._socket.bind(("127.0.0.1", 0))
        self.number: int = self._socket.getsockname()[1]
        self.endpoint = f"tcp://127.0.0.1:{self.number}"
        if sys.platform != "linux":
            self.release()

    def release(self) -> None:
        self._socket.close()


@fixture
async def agent_cluster() -> AsyncIterator[AgentCluster]:
    """An ``AgentCluster`` that is closed after the test."""
    async with AgentCluster() as cluster:
        yield cluster
