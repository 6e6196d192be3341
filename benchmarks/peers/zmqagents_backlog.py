"""zmqagents: jobs beside a backlog, on many hosts, after a kill, and with many waiting readers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, rpc

from benchmarks.serving import Command
from zmqagents import ZmqAgentRuntime
from zmqagents.runtime.durable.core.message import Body, DurableMessage, Kind, encode
from zmqagents.runtime.durable.scheduler.reader import Backlogs, SchedulerLimits
from zmqagents.runtime.durable.store.storage import MessageStore, versioned
from zmqagents.runtime.schema import MESSAGE
from zmqagents.state import open_store
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord

from .agents import Answer, Ask
from .base import Adapter, Address
from .databases import Database
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, ZmqServer, make_runtime

TYPE, BLOCKS = "worker", "blocks"
BATCH = 2_000
_blocked: set[str] = set()


class Blocking(RoutedAgent):
    """Echoes, except for one message, which it never finishes."""

    def __init__(self) -> None:
        super().__init__("Echoes or blocks")

    @rpc
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Respond to one job."""
        if message.text == BLOCKS:
            _blocked.add(ctx.message_id)
            await asyncio.Event().wait()
        return Answer(message.text)


async def _host(address: Address) -> ZmqAgentRuntime:
    runtime = make_runtime({"settings": {"state": address["store"], "drain_timeout_s": 0.1}}, address)
    await Blocking.register(runtime, TYPE, Blocking)
    await runtime.start()
    return runtime


class BacklogServer(ZmqServer):
    """Runs one host, and more on request."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"add_hosts": self.add_hosts, "reads": self.reads, "blocked": self.blocked}

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._address, self._reads = address, 0
        self._others: list[ZmqAgentRuntime] = []
        self._runtime = await _host(address)
        return address

    async def stop(self) -> None:
        """See Side."""
        await asyncio.gather(super().stop(), *(runtime.close() for runtime in self._others))

    async def add_hosts(self, count: int) -> None:
        """Start more hosts in this process, and count the messages that any of them reads from the store."""
        self._others += await asyncio.gather(*(_host(self._address) for _ in range(count)))
        for name in ("get_records", "list_records", "queued_records"):
            setattr(GroupCommit, name, self._counting(getattr(GroupCommit, name)))

    def _counting(self, read: Callable[..., Awaitable[Sequence[StoredRecord | None]]]) -> Callable[..., Any]:
        async def counted(*arguments: Any) -> Sequence[StoredRecord | None]:
            records = await read(*arguments)
            self._reads += sum(record is not None and record.key.startswith(MESSAGE.prefix) for record in records)
            return records

        return counted

    async def reads(self) -> int:
        """How many headers and whole records were read."""
        return self._reads

    async def blocked(self, count: int) -> None:
        """Wait until so many blocking jobs run in this process."""
        while len(_blocked) < count:  # noqa: ASYNC110 - the handlers should do nothing else
            await asyncio.sleep(0.005)


class BacklogCaller(ZmqCaller):
    """Submits jobs; it has no store."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        commands = self.fill, self.meet, self.submit_blocking, self.run_delayed, self.add_readers
        return super().commands() | {command.__name__: command for command in commands}

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        answer: Answer = await (await self._runtime.submit(prepared, AgentId(TYPE, "other"))).result()
        return answer

    async def fill(self, url: str, count: int) -> None:
        """Store one agent's backlog as submitting it would, which would take many minutes."""
        store, agent = open_store(url), f"{TYPE}/crowded"
        records, now_us = MessageStore(store), store.now_us()
        backlogs = Backlogs(records, SchedulerLimits())
        body = encode(Body(("Ask", "application/json", b'{"text":"%s"}' % BLOCKS.encode())))
        for first in range(0, count, BATCH):
            await backlogs.add(agent, [])
            queue, times_us = backlogs.queue_for(agent), range(now_us + first, now_us + min(first + BATCH, count))
            jobs = (DurableMessage(Kind.JOB, agent, str(us), "Ask", us, us // 1_000, body=body) for us in times_us)
            await asyncio.gather(*(records.insert_job(versioned(job), queue) for job in jobs))
        await store.close()

    async def meet(self, hosts: int) -> None:
        """Wait until it knows so many hosts."""
        await self._runtime.wait_for_agents(TYPE, hosts, MEET_TIMEOUT_S)

    async def submit_blocking(self, count: int) -> None:
        """Submit jobs that never end, each to an agent of its own."""
        await asyncio.gather(*(self._runtime.submit(Ask(BLOCKS), AgentId(TYPE, str(n))) for n in range(count)))

    async def run_delayed(self, count: int, in_s: float) -> None:
        """Submit delayed jobs, and await their results."""
        submits = (self._runtime.submit(Ask(""), AgentId(TYPE, str(n % 500)), in_s=in_s) for n in range(count))
        await asyncio.gather(*(job.result() for job in await asyncio.gather(*submits)))

    async def add_readers(self, count: int) -> None:
        """Wait for the results of jobs that are due tomorrow, and for the parts of as many."""
        submits = (self._runtime.submit(Ask(""), AgentId(TYPE, str(n)), in_s=86_400) for n in range(count))
        jobs = await asyncio.gather(*submits)
        waits = [*(job.result() for job in jobs[::2]), *(anext(job.parts()) for job in jobs[1::2])]
        self._readers = asyncio.gather(*waits, return_exceptions=True)


ADAPTER = Adapter(BacklogCaller, BacklogServer, Database)
