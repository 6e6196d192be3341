"""zmqagents: a burst of submitted turns, each in a conversation of its own."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence

from zmqagents.conversations import Conversation, FunctionAdapter, host

from .base import Adapter, Address
from .bursts import BurstCaller, BurstWorker, work_async
from .databases import Database
from .zmqagents_runtime import MEET_TIMEOUT_S, make_runtime

NAME = "support"


async def reply(text: str) -> str:
    """Take as many seconds as the text says, and repeat it."""
    return str(await work_async(float(text)))


class TurnHost(BurstWorker):
    """Hosts the conversations, with the option ``movable``. None is unloaded, which would make it count as new."""

    async def connect(self) -> None:
        """See BurstWorker."""
        runtime = make_runtime({"settings": {"state": self.address["store"]}}, self.address)
        movable = self.options.get("movable")
        await host(runtime, reply, name=NAME, adapter=FunctionAdapter, per_process=1, idle_s=math.inf, movable=movable)
        await self.stack.enter_async_context(runtime)


class TurnCaller(BurstCaller):
    """Submits the turns. Its bursts use the same conversations until the workers are started again."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._generation = 0
        self._runtime = make_runtime(self.options, address)
        await self._runtime.start()
        return address

    async def stop(self) -> None:
        """See Side."""
        await self._runtime.close()

    async def expect(self, workers: int) -> None:
        """See BurstCaller."""
        self._generation += 1
        await self._runtime.wait_for_agents(NAME, workers, MEET_TIMEOUT_S)

    async def burst(self, durations_s: Sequence[float]) -> list[float]:
        """See BurstCaller."""
        return await asyncio.gather(*(self._take_turn(*task) for task in enumerate(durations_s)))

    async def _take_turn(self, number: int, duration_s: float) -> float:
        chat = Conversation(self._runtime, NAME, f"{self._generation}-{number}")
        turn = await chat.submit(str(duration_s))
        response = await turn.result()
        return float(response.text)


ADAPTER = Adapter(TurnCaller, TurnHost, Database)
