"""zmqagents: jobs from submit to result."""

from __future__ import annotations

from .agents import ECHO, Answer, Ask, Echo
from .base import Adapter, Address
from .databases import Database
from .kept_agents import Counting, KeepingCaller
from .zmqagents_runtime import ZmqServer, freeze_as_worker, make_runtime


class JobServer(ZmqServer):
    """Hosts agents with and without state."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._runtime = make_runtime({"settings": {"state": address["store"]}}, address)
        await Echo.register(self._runtime, ECHO.type, Echo)
        await Counting.register(self._runtime, "kept", Counting)
        freeze_as_worker()
        await self._runtime.start()
        return address


class JobCaller(KeepingCaller):
    """Submits jobs; it has no store."""

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        answer: Answer = await (await self._runtime.submit(prepared, next(self._targets))).result()
        return answer


ADAPTER = Adapter(JobCaller, JobServer, Database)
