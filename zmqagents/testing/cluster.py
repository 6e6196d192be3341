"""An isolated cluster for one test, with a temporary store and a clock that can skip."""

from __future__ import annotations

import asyncio
import socket
import sys
import tempfile
import uuid
import warnings
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, Unpack

from zmqagents.config import VARIABLES, RuntimeConfig, Settings
from zmqagents.errors import ConfigError
from zmqagents.keys import make_key
from zmqagents.state.clock import SkippedTime
from zmqagents.state.urls import url_of
from zmqagents.user_key import user_key

if TYPE_CHECKING:
    from types import TracebackType

    from zmqagents.runtime.api.client import ZmqAgentRuntime
    from zmqagents.runtime.api.testing import DurableService


class ReplayWarning(UserWarning):
    """A job of the test has got a warning, or has stopped because its replay differs; see ``JobStatus``."""


def _key_if_needed() -> str | None:
    """Return a new cluster key if the user key can't be had, as in a build without a writable home."""
    try:
        user_key()
    except ConfigError:
        return make_key()
    return None


class AgentCluster:
    """An isolated cluster for one test. Without pytest, use ``async with AgentCluster() as cluster``."""

    def __init__(self) -> None:
        self.name = f"test-{uuid.uuid4().hex[:16]}"
        self._key = _key_if_needed()
        self._runtimes: list[ZmqAgentRuntime] = []
        self._ports = [_ReservedPort()]
        self._folder: tempfile.TemporaryDirectory[str] | None = None
        self._skipped = SkippedTime()
        self._job_warnings: list[tuple[str, tuple[str, int] | None]] = []

    @property
    def store(self) -> str:
        """The URL of the cluster's temporary SQLite store, as in ``runtime(state=cluster.store)``."""
        if self._folder is None:
            self._folder = tempfile.TemporaryDirectory(prefix="zmqagents-", ignore_cleanup_errors=True)
        return url_of(Path(self._folder.name, "state.db")) + "?synchronous=normal"

    def runtime(self, **settings: Unpack[Settings]) -> ZmqAgentRuntime:
        """Create a runtime in this cluster, without starting it.

        Args:
            **settings: Settings for this runtime alone. Environment variables are ignored. It has a store only with
                ``state``.
        """
        from zmqagents.runtime.api.client import ZmqAgentRuntime  # noqa: PLC0415 - AutoGen only where it is used

        number = len(self._runtimes)
        if number == len(self._ports):
            self._ports.append(_ReservedPort())
        defaults = RuntimeConfig()
        chosen: dict[str, Any] = {name: getattr(defaults, name) for name in VARIABLES}
        chosen |= {
            "cluster": self.name,
            "instance_id": f"runtime-{number + 1}",
            "cluster_key": self._key,
            "discovery": "none",
            "seeds": [port.endpoint for port in self._ports[:number]],
            "port": self._ports[number].number,
            **settings,
        }
        runtime = ZmqAgentRuntime(**chosen)
        runtime._registry.job_warnings.listener = lambda *warning: self._job_warnings.append(warning)  # noqa: SLF001
        runtime._registry.declarations.is_store_optional = True  # noqa: SLF001
        store = runtime._registry.store  # noqa: SLF001
        if store is not None:
            store.is_visit = True
        if store is not None and store.engine is not None:
            store.engine.clock.skipped = self._skipped
        self._runtimes.append(runtime)
        return runtime

    def now(self) -> datetime:
        """Return the time for jobs and reminders, in UTC. It includes what ``advance`` has skipped."""
        return datetime.now(UTC) + timedelta(microseconds=self._skipped.total_us)

    async def advance(self, duration: float | timedelta, *, timeout_s: float = 30.0) -> None:
        """Skip time, and run the jobs, retries and reminders that fall due in it, in their order.

        It returns when all durable work has finished or waits, so a duration of 0 only waits for that. Outcomes don't
        expire in skipped time. ``asyncio.sleep``, ``datetime.now`` and subprocesses are not affected.

        Since no finished job expires, this can't test retention.

        Args:
            duration: Seconds, or a timedelta.
            timeout_s: How long a handler may run before this gives up.

        Raises:
            TimeoutError: A job or reminder has run for ``timeout_s``.
            RuntimeError: No runtime of this cluster has a built-in store.
        """
        from zmqagents.runtime.api.client import validation  # noqa: PLC0415 - AutoGen only where it is used
        from zmqagents.runtime.api.testing import TimeSkipper  # noqa: PLC0415

        duration_s = duration.total_seconds() if isinstance(duration, timedelta) else duration
        duration_ms = validation.as_milliseconds("duration", duration_s)
        stores = [runtime._registry.store for runtime in self._runtimes]  # noqa: SLF001
        if not any(store is not None and store.engine is not None for store in stores):
            raise RuntimeError(
                "advance() moves the clock of a built-in store, and no runtime has one: use the fixture agent_runtime,"
                " or agent_cluster.runtime(state=agent_cluster.store)"
            )
        records = next((service.records for service in self._services() if service.records is not None), None)
        if records is None:  # all are stopped, so what falls due is missed
            self._skipped.skip_ms(duration_ms)
        else:
            await TimeSkipper(self._skipped, records.scheduler.storage, self._services).advance(duration_ms, timeout_s)

    def _services(self) -> list[DurableService]:
        joined = [runtime._lifecycle.joined for runtime in self._runtimes]  # noqa: SLF001
        return [
            services.durable
            for services in joined
            if services and services.durable.view.is_active and not services.driver.closed
        ]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that make a subprocess join this cluster."""
        return {
            **dict.fromkeys((*VARIABLES.values(), "ZMQAGENTS_CLUSTER_KEY_FILE"), ""),
            "ZMQAGENTS_CLUSTER": self.name,
            "ZMQAGENTS_CLUSTER_KEY": self._key or "",
            "ZMQAGENTS_DISCOVERY": "none",
            "ZMQAGENTS_LISTEN": "loopback",
            "ZMQAGENTS_SEEDS": self._ports[0].endpoint,
            "ZMQAGENTS_STATE": "memory",
        }

    async def close(self) -> None:
        """Close all runtimes concurrently, then raise the first error, if any. Jobs' warnings become ReplayWarnings."""
        try:
            outcomes = await asyncio.gather(*(runtime.close() for runtime in self._runtimes), return_exceptions=True)
        finally:
            for port in self._ports:
                port.release()
            if self._folder is not None:
                self._folder.cleanup()
        for outcome in outcomes:
            if isinstance(outcome, BaseException):
                raise outcome
        while self._job_warnings:
            text, site = self._job_warnings.pop(0)
            warnings.warn_explicit(text, ReplayWarning, *(site or (__file__, 0)))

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
