"""zmqagents: a burst of calls or jobs for a type with ``least_loaded``."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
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
UNLIMITED = AgentId("unlimited", "default")


@dataclass
class Task:
    """A task, and its result."""

    duration_s: float


@placement("least_loaded")
class UnlimitedModel(RoutedAgent):
    """Stands for a model that serves any number of requests at a time."""

    runs = 0
    """How many tasks this process has started since it last joined."""
    is_broken = False

    @rpc
    async def on_task(self, message: Task, ctx: MessageContext) -> Task:
        """Sleep for the task's time on this machine, or fail at once."""
        UnlimitedModel.runs += 1
        if UnlimitedModel.is_broken:
            raise OSError("no GPU")
        return Task(await work_async(message.duration_s))


@concurrency(per_process=1)
class Model(UnlimitedModel):
    """Stands for a model that serves one request at a time."""


class ModelHost(BurstWorker):
    """Hosts the type, and counts what passing on work takes."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"count": self.count, "break_down": self.break_down}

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
        """Return the "runs", the "requests" to other hosts, or the "moves", since this host last joined."""
        return UnlimitedModel.runs if name == "runs" else self._counts[name]

    async def break_down(self) -> None:
        """Fail every task until this host joins again."""
        UnlimitedModel.is_broken = True

    async def connect(self) -> None:
        """See BurstWorker."""
        self._counts.clear()
        UnlimitedModel.runs, UnlimitedModel.is_broken = 0, False
        self._runtime = make_runtime({"settings": {"state": self.address["store"]}}, self.address)
        await Model.register(self._runtime, MODEL.type, lambda: Model("A model"))
        await UnlimitedModel.register(self._runtime, UNLIMITED.type, lambda: UnlimitedModel("A model"))
        await self.stack.enter_async_context(self._runtime)


class ModelCaller(BurstCaller):
    """Calls it, or submits jobs with the option ``jobs``."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"failures": self.failures, "batch": self.batch}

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

    async def failures(self, count: int, at_a_time: int, duration_s: float) -> int:
        """Send that many tasks, a few at a time, and return how many have failed on a broken host."""
        slots = asyncio.Semaphore(at_a_time)

        async def has_failed() -> bool:
            async with slots:
                try:
                    await self._run(Task(duration_s))
                except OSError as error:
                    if str(error) != "no GPU":
                        raise
                    return True
                return False

        return sum(await asyncio.gather(*(has_failed() for _ in range(count))))

    async def batch(self, count: int, duration_s: float, after_s: float) -> None:
        """Send that many calls at once to the type without limits, ``after_s`` into one long call."""
        send = partial(self._runtime.send_message, recipient=UNLIMITED)
        earlier = asyncio.ensure_future(send(Task(after_s + 1)))
        await asyncio.sleep(after_s)
        await asyncio.gather(earlier, *(send(Task(duration_s)) for _ in range(count)))

    async def _run(self, task: Task) -> float:
        if self.options.get("jobs"):
            result = await (await self._runtime.submit(task, MODEL)).result()
        else:
            result = await self._runtime.send_message(task, MODEL)
        return float(result.duration_s)


ADAPTER = Adapter(ModelCaller, ModelHost, Database)
