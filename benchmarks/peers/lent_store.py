"""zmqagents with ``state="cluster"``, or with PostgreSQL in its place. Both flush each commit, in the temporary folder.

| role    | process                                                                      |
|---------|------------------------------------------------------------------------------|
| host    | the lender, or PostgreSQL                                                    |
| server  | a worker that uses that store                                                |
| gateway | times calls to the host's own agents, which it then also has on PostgreSQL   |
| caller  | submits jobs to the workers, or calls them; it has no store                  |
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Mapping
from itertools import cycle
from pathlib import Path
from typing import Any

from autogen_core import AgentId, MessageContext, RoutedAgent, message_handler

from benchmarks import load
from benchmarks.contenders import STEPS
from benchmarks.serving import Command
from benchmarks.wire import Json

from .agents import Answer, Ask, Echo
from .base import Adapter, Address
from .databases import Database
from .kept_agents import AGENTS, Counting
from .zmqagents_runtime import MEET_TIMEOUT_S, ZmqCaller, make_runtime
from .zmqagents_steps import Plan, StepServer

MB = 1_000_000
BUSY_S = 0.05  # of each stretch for which a busy host computes
PROBE_PAUSE_S = 0.005
OWN_TYPES = {"own-echo": Echo, "own-kept": Counting}
HOARDER = AgentId("hoarder", "default")


async def peak_mb() -> float:
    """The most memory that this process has had resident."""
    status = Path("/proc/self/status").read_text(encoding="utf-8")  # noqa: ASYNC240 - it is in memory
    [peak_kib] = re.findall(r"VmHWM:\s*(\d+)", status)
    return int(peak_kib) * 1024 / MB


class StoreHost(Database):
    """Option ``probed``: it hosts agents."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"peak_mb": peak_mb, "be_busy": self.be_busy}

    async def start(self, address: Address) -> Address:
        """See Side."""
        address = await super().start(address)
        self._is_lender = self.options["engine"] == "sqlite"
        if self._is_lender or self.options.get("probed"):
            self._runtime = make_runtime({"settings": {"state": address["store"]}}, address)
            for name, agent in OWN_TYPES.items():
                await agent.register(self._runtime, name, agent)
            await self._stack.enter_async_context(self._runtime)
        return {**address, "store": "cluster"} if self._is_lender else address

    async def cpu_s(self) -> float:
        """What the lender, or else PostgreSQL, has used so far."""
        return time.process_time() if self._is_lender else await super().cpu_s()

    async def be_busy(self, seconds: float) -> None:
        """Hold the interpreter's lock as a handler would that computes, and yields only every BUSY_S."""
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            yield_at_s = time.monotonic() + BUSY_S
            while time.monotonic() < yield_at_s:
                pass
            await asyncio.sleep(0)


class Hoarder(RoutedAgent):
    """Has a large state, which neither compresses nor repeats itself."""

    def __init__(self, pages: list[str]) -> None:
        super().__init__("Hoards")
        self._offered = pages
        self._pages: list[str] = []

    @message_handler
    async def on_ask(self, message: Ask, ctx: MessageContext) -> Answer:
        """Take the pages that are on offer, and tell the size of the state."""
        self._pages += self._offered
        self._offered.clear()
        return Answer(str(sum(map(len, self._pages))))

    async def save_state(self) -> Mapping[str, Any]:
        """The pages."""
        return {"pages": self._pages}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore the state."""
        self._pages = state["pages"]


class StoreUser(StepServer):
    """A worker."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {"peak_mb": peak_mb, "commit": self.commit, "load": self.load}
        return super().commands() | own

    async def start(self, address: Address) -> Address:
        """See Side."""
        self._address = await super().start(address)
        self._offered: list[str] = []
        await Hoarder.register(self._runtime, HOARDER.type, lambda: Hoarder(self._offered))
        return self._address

    async def commit(self, size_mb: int) -> Json:
        """Time a call that gives the hoarder a state of that size."""
        self._offered += [os.urandom(MB // 2).hex() for _ in range(size_mb)]
        return await self._call_hoarder()

    async def load(self) -> Json:
        """Replace the runtime, and time the call that loads the hoarder's state."""
        await self.stop()
        await self.start(self._address)
        return await self._call_hoarder()

    async def _call_hoarder(self) -> Json:
        begun_s = time.perf_counter()
        answer = await self._runtime.send_message(Ask(""), HOARDER)
        return {"seconds": time.perf_counter() - begun_s, "size_mb": int(answer.text) / MB}


class Prober(ZmqCaller):
    """Calls each of the host's agents, one call at a time, with a pause after each."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"begin_probing": self.begin_probing, "end_probing": self.end_probing}

    async def begin_probing(self) -> None:
        """Begin, after a call that activates each agent."""
        for name in OWN_TYPES:
            await self._runtime.wait_for_agents(name, 1, MEET_TIMEOUT_S)
            await self._runtime.send_message(Ask(""), AgentId(name, "default"))
        self._ended = asyncio.Event()
        self._probes = {name: asyncio.create_task(self._probe(AgentId(name, "default"))) for name in OWN_TYPES}

    async def end_probing(self) -> Json:
        """The median and the worst latency of each agent type, in milliseconds."""
        self._ended.set()
        return {name: await probe for name, probe in self._probes.items()}

    async def _probe(self, agent: AgentId) -> Json:
        took_ns: list[int] = []
        while not took_ns or not self._ended.is_set():
            begun_ns = time.perf_counter_ns()
            await self._runtime.send_message(Ask(""), agent)
            took_ns.append(time.perf_counter_ns() - begun_ns)
            await asyncio.sleep(PROBE_PAUSE_S)
        took_ns.sort()
        return {"p50_ms": load.quantile(took_ns, 0.5) / 1e6, "worst_ms": took_ns[-1] / 1e6}


class StoreCaller(ZmqCaller):
    """Addresses AGENTS agents in turn. Option ``workers``: how many servers it waits for."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"choose": self.choose}

    async def choose(self, work: str) -> None:
        """Set what a call is: a ``job`` without a state, a job with ``steps``, or a ``call`` that changes a state."""
        self._work = work
        agent_type = {"job": "echo", "steps": "planner", "call": "kept"}[work]
        self._targets = cycle([AgentId(agent_type, str(number)) for number in range(AGENTS)])
        await self._runtime.wait_for_agents(agent_type, self.options.get("workers", 1), MEET_TIMEOUT_S)
        await asyncio.gather(*(self.call(Ask("")) for _ in range(AGENTS)))  # an activation would count as a call

    async def call(self, prepared: Ask) -> Answer:
        """See Caller."""
        if self._work == "call":
            answer: Answer = await self._runtime.send_message(prepared, next(self._targets))
            return answer
        message = Plan(prepared.text, STEPS) if self._work == "steps" else prepared
        result: Answer = await (await self._runtime.submit(message, next(self._targets))).result()
        return result


ADAPTER = Adapter(StoreCaller, StoreUser, StoreHost, Prober)
