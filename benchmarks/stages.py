"""A contender's processes, started and ready for work, for as long as rows need them."""

from __future__ import annotations

import asyncio
import secrets

from zmqagents.keys import make_key

from .baseline import encrypts_by_default
from .contenders import Contender
from .peers.base import Address
from .processes import Worker, Workers
from .wire import BenchError

WORKER = "benchmarks.worker"
EVENT_SERVERS = 4


def new_address(contender: Contender) -> Address:
    """The initial address for the sides: a unique cluster name, so that no two runs meet."""
    address: Address = {"cluster": f"bench-{secrets.token_hex(4)}"}
    # A baseline with plain connections would make every guard measure the cost of encryption.
    if contender.has_key or (contender.commit and not encrypts_by_default(contender.commit)):
        address["settings"] = {"cluster_key": make_key()}
    return address


class Stage:
    """The processes of one contender. Create it with ``open_stage``."""

    def __init__(self, workers: Workers, contender: Contender, address: Address) -> None:
        self.contender = contender
        self.address = address
        self._workers = workers
        self._all: list[Worker] = []
        self.hosts: list[Worker] = []
        self.servers: list[Worker] = []
        self.gateways: list[Worker] = []
        self.callers: list[Worker] = []
        self._events = 0

    @property
    def caller(self) -> Worker:
        """The first calling process. Raises BenchError before the imports are done."""
        if not self.callers:
            raise BenchError(f"{self.contender.name} is not started")
        return self.callers[0]

    @property
    def measured(self) -> list[Worker]:
        """The processes whose resources count: not an HTTP client, which stands for other people's programs."""
        callers = [] if self.contender.options.get("http") else self.callers
        return [*self.hosts, *self.servers, *self.gateways, *callers]

    async def cpu_s(self) -> float:
        """The CPU time that the measured processes have used so far, the database's included."""
        return float(sum([await side.ask("cpu_s") for side in self.measured]))

    async def launch(self) -> None:
        """Start the processes and wait for their imports; no side has started yet."""
        roles = self.contender.roles
        launched = await asyncio.gather(*(self._launch(role, 0) for role in roles))
        self.hosts = [worker for role, worker in zip(roles, launched, strict=True) if role == "host"]
        self.servers = [worker for role, worker in zip(roles, launched, strict=True) if role == "server"]
        self.gateways = [worker for role, worker in zip(roles, launched, strict=True) if role == "gateway"]
        self.callers = [worker for role, worker in zip(roles, launched, strict=True) if role == "caller"]
        await asyncio.gather(*(worker.ready() for worker in launched))

    async def _launch(self, role: str, index: int) -> Worker:
        name = f"{self.contender.label} {role}" + (f" {index}" if index else "")
        # This tree starts the database, so that the baseline gets the same one.
        commit = "" if role == "host" and "engine" in self.contender.options else self.contender.commit
        arguments = ["-m", WORKER, self.contender.name, role, str(index)]
        worker = await self._workers.start(name, arguments, commit, isolated=self.contender.isolated)
        self._all.append(worker)
        return worker

    async def begin(self) -> None:
        """Start the sides, in the order that the contender needs."""
        for worker in self.hosts + self.servers + self.gateways + self.callers:
            self.address = await worker.ask("start", address=self.address)

    async def deliver(self, count: int, in_flight: int, within_s: float) -> dict[str, float]:
        """Publish that many events and wait for them at every server; return deliveries per second, and losses."""
        first, self._events = self._events, self._events + count
        waiting = [
            asyncio.create_task(server.ask("received", first=first, count=count, within_s=within_s))
            for server in self.servers
        ]
        try:
            begun_s = (await self.caller.ask("publish", first=first, count=count, in_flight=in_flight))["begun_s"]
            got = await asyncio.gather(*waiting)
        finally:
            for task in waiting:
                task.cancel()
        took_s = max(answer["last_s"] for answer in got) - begun_s
        totals = {
            name: float(sum(answer[name] for answer in got)) for name in ("received", "lost", "repeated", "strange")
        }
        return {**totals, "rate": totals["received"] / took_s if took_s > 0 else 0.0}

    async def have_event_servers(self) -> None:
        """Start as many servers as an event goes to, and wait until events reach them all."""
        missing = range(len(self.servers), EVENT_SERVERS)
        if not missing:
            return
        added = await asyncio.gather(*(self._launch("server", index) for index in missing))
        for server in added:
            await server.ready()
            self.address = await server.ask("start", address=self.address)
        self.servers += added
        await self.caller.ask("expect", address=self.address, servers=EVENT_SERVERS)

    async def close(self) -> None:
        """End the processes: callers first, so that nobody loses a connection that it still uses."""
        for worker in reversed(self._all):
            await self._workers.end([worker])


async def open_stage(workers: Workers, contender: Contender) -> Stage:
    """A stage that is ready for calls."""
    stage = Stage(workers, contender, new_address(contender))
    try:
        await stage.launch()
        await stage.begin()
    except BaseException:
        await stage.close()
        raise
    return stage
