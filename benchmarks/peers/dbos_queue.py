"""DBOS: workflows with option ``steps`` steps, through a queue in PostgreSQL. It polls every 10 ms instead of 1 s."""

from __future__ import annotations

import asyncio

from dbos import DBOS, DBOSClient, WorkflowHandleAsync

from .base import Adapter, Address, Caller, Server
from .databases import Database

POLL_S = 0.01


def _url(address: Address) -> str:
    """DBOS wants a host name, although the option ``host`` names a socket."""
    return str(address["store"]).replace("@/", "@localhost/").partition("&options")[0]


async def _echo(text: str) -> str:
    return text


class DbosServer(Server):
    """One worker process."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        DBOS(config={"name": "bench", "system_database_url": _url(address), "log_level": "ERROR"})
        echo, steps = DBOS.step(name="step")(_echo), self.options.get("steps", 0)

        async def workflow(text: str) -> str:
            for _ in range(steps):
                text = await echo(text)
            return text

        DBOS.workflow(name="echo")(workflow)
        await asyncio.to_thread(DBOS.launch)
        await DBOS.register_queue_async("jobs", polling_interval_sec=POLL_S)
        return address

    async def stop(self) -> None:
        """See Side."""
        DBOS.destroy()


class DbosCaller(Caller):
    """Enqueues workflows, and awaits their results."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._client = DBOSClient(system_database_url=_url(address))
        return address

    async def stop(self) -> None:
        """See Side."""
        self._client.destroy()

    async def call(self, prepared: str) -> str:
        """See Caller."""
        handle: WorkflowHandleAsync[str]
        handle = await self._client.enqueue_async({"queue_name": "jobs", "workflow_name": "echo"}, prepared)
        result: str = await handle.get_result(polling_interval_sec=POLL_S)
        return result


ADAPTER = Adapter(DbosCaller, DbosServer, Database)
