"""zmqagents: a burst of calls or jobs for a type with ``least_loaded``."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from benchmarks.serving import Command
from zmqagents import concurrency, placement
from zmqagents.runtime.limits.pool import Pool
from zmqagents.runtime.limits.sharing import AWAIT_SLOT, DECLINE_SLOT, FIND_SLOT
from zmqagents.runtime.operations.requests import Operations

from .base import Adapter, Address
from .bursts import BurstCaller, BurstWorker, work_async
from .databases import Database
from .zmqagents_runtime import MEET_TIMEOUT_S, make_runtime

MODEL = AgentId("model", "default")


@dataclass
class Task:
    """A task, and its result."""

    duration_s: float


@placement("least_loaded")
@concurrency(per_process=1)
class Model(RoutedAgent):
    """Stands for a model that serves one request at a time."""

    @rpc
    async def on_task(self, message: Task, ctx: MessageContext) -> Task:
        """Sleep for the task's time on this machine."""
        return Task(await work_async(message.duration_s))


class ModelHost(BurstWorker):
    """Hosts the type, and counts what passing on work takes."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"count": self.count}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._counts: Counter[str] = Counter()
        send, pass_on = Operations.send, Pool.pass_on

        def counted_send(operations: Operations, peer: Any, spec: Any, *args: Any, **kwargs: Any) -> Any:
            self._counts["requests"] += spec in (FIND_SLOT, AWAIT_SLOT, DECLINE_SLOT)
            return send(operations, peer, spec, *args, **kwargs)

        def counted_pass_on(*args: Any) -> None:
            self._counts["moves"] += 1
            pass_on(*args)

        patch.object(Operations, "send", counted_send).start()
        patch.object(Pool, "pass_on", counted_pass_on).start()
        return await super().start(address)

    async def count(self, name: str) -> int:
        """Return the "requests" to other hosts, or the "moves", since this host last joined."""
        return self._counts[name]

    async def connect(self) -> None:
        """See BurstWorker."""
        self._counts.clear()
        self._runtime = make_runtime({"settings": {"state": self.address["store"]}}, self.address)
        await Model.register(self._runtime, MODEL.type, lambda: Model("A model"))
        await self.stack.enter_async_context(self._runtime)


class ModelCaller(BurstCaller):
    """Calls it, or submits jobs with the option ``jobs``."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime(self.options, address)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def expect(self, workers: int) -> None:
        """See BurstCaller."""
        await self._runtime.wait_for_agents(MODEL.type, workers, MEET_TIMEOUT_S)

    async def burst(self, durations_s: Sequence[float]) -> list[float]:
        """See BurstCaller."""
        return await asyncio.gather(*(self._run(Task(duration_s)) for duration_s in durations_s))

    async def _run(self, task: Task) -> float:
        if self.options.get("jobs"):
            result = await (await self._runtime.submit(task, MODEL)).result()
        else:
            result = await self._runtime.send_message(task, MODEL)
        return float(result.duration_s)


ADAPTER = Adapter(ModelCaller, ModelHost, Database)
