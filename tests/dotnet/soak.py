"""Python and C# processes call each other and publish, while some are killed, frozen and cut off at random.

``python -m tests.dotnet.soak --seconds 600`` runs it for ten minutes. Invariants: every call ends; no handler runs
twice for one call; no event is lost; and after the faults end, every process reaches every other.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from autogen_core import TopicId

from tests.dotnet.programs import ACTOR, StartActor, actors, built
from tests.support.agents import agent
from tests.support.clusters import new_name, within
from tests.support.lines import Line, new_line
from tests.support.messages import Number, Text
from tests.support.ports import free_port
from tests.support.processes import Launch, Program, programs
from zmqagents import ZmqAgentRuntime

CALL_S = 20.0
HUNG_S = 60.0
FROZEN_S = (0.2, 4.0)
REST_S = 6.0  # a frozen process is declared dead after five seconds, and has to refute that
EVENT_EVERY_S = 0.02


@dataclass
class Findings:
    """The history of a run, and its invariants."""

    outcomes: dict[str, str] = field(default_factory=dict)
    """How each call ended, by its text."""
    ran: Counter[str] = field(default_factory=Counter)
    heard: set[tuple[str, str, int]] = field(default_factory=set)
    """Agent type, source and number of the events that were handled."""
    published: dict[str, int] = field(default_factory=dict)
    """How many events each source has published."""
    faults: Counter[str] = field(default_factory=Counter)

    EXPECTED = frozenset(
        {"answered", "PeerLost", "CallTimeoutError", "AgentNotFound", "UndeliverableException", "PeerLostException"}
        | {"CallTimeoutException"}
    )

    def broken(self) -> list[str]:
        """The violated invariants."""
        found = [f"{text} ran {times} times" for text, times in self.ran.items() if times > 1]
        found += [f"calls ended as {outcome}" for outcome in {*self.outcomes.values()} - self.EXPECTED]
        for text, outcome in self.outcomes.items():
            if outcome == "answered" and not self.ran[text]:
                found.append(f"{text} was answered, and did not run")
            if outcome in {"AgentNotFound", "UndeliverableException"} and self.ran[text]:
                found.append(f"{text} is undeliverable, and ran")
        for source, count in self.published.items():
            for reader in ("sharp", "counted"):
                missing = [number for number in range(count) if (reader, source, number) not in self.heard]
                if missing:
                    found.append(f"{reader} lacks {len(missing)} of {count} events of {source}: {missing[:5]}...")
        return found

    def __str__(self) -> str:
        ended = ", ".join(f"{count} {outcome}" for outcome, count in Counter(self.outcomes.values()).most_common())
        events = sum(self.published.values())
        faults = ", ".join(f"{count} {fault}" for fault, count in sorted(self.faults.items()))
        return f"calls: {ended}; {events} events to 2 agents each; faults: {faults}"


class Host:
    """One process that is killed and frozen; a new one takes its place."""

    def __init__(self, soak: Soak, kind: str, number: int) -> None:
        self._soak = soak
        self._kind = kind
        self._number = number
        self.line: Line | None = None
        self.process: Program | None = None
        self.past: list[Program] = []

    async def start(self) -> None:
        """Start it. A proxy leads from a C# process to this one, and to a Python process from all others."""
        soak, name = self._soak, f"{self._kind}-{self._number}"
        assert self.line is not None
        if self._kind == "sharp":
            self.line.target = int(soak.seed.rpartition(":")[2])
            seeds = f"tcp://127.0.0.1:{self.line.port}"
            self.process = await soak.start_actor(cluster=soak.name, seeds=seeds, type="sharp", instance_id=name)
        else:
            self.line.target = port = free_port()
            self.process = await soak.launch(
                "reporting_each",
                cluster=soak.name,
                seeds=[soak.seed],
                discovery="none",
                listen="loopback",
                instance_id=name,
                port=port,
                advertise=f"127.0.0.1:{self.line.port}",
            )
            await self.process.report("started")
        self.past.append(self.process)

    async def suffer(self, fault: str) -> None:
        """One fault, and its end."""
        assert self.process is not None
        if fault == "cuts":
            assert self.line is not None
            self.line.cut()
        elif fault == "kills":
            self.process.kill()
            await self.process.exit_code()
            await self.start()
        else:
            self.process.signal(signal.SIGSTOP)
            await asyncio.sleep(self._soak.random.uniform(*FROZEN_S))
            self.process.signal(signal.SIGCONT)


class Soak:
    """The cluster, and its clients that are never killed: this process, and a C# one."""

    def __init__(self, runtime: ZmqAgentRuntime, name: str, launch: Launch, start_actor: StartActor, seed: int) -> None:
        self.runtime = runtime
        self.name = name
        self.launch = launch
        self.start_actor = start_actor
        self.random = random.Random(seed)
        self.findings = Findings()
        self.seed = ""
        self.hosts = [Host(self, kind, number) for kind in ("sharp", "counted") for number in (1, 2)]

    async def run(self, seconds: float) -> Findings:
        """Work under faults, rest, and check that the cluster has recovered."""
        running = self.runtime._lifecycle.running
        assert running is not None
        self.seed = running.node.record.endpoints[0]
        async with contextlib.AsyncExitStack() as stack:
            for host in self.hosts:
                host.line = await stack.enter_async_context(new_line())
                await host.start()
            teller = await self.start_actor(cluster=self.name, seeds=self.seed, instance_id="teller")
            for kind in ("sharp", "counted"):
                await teller.tell("load", agent=kind, content=f"run teller {kind} ", for_ms=int(seconds * 1_000))
            await teller.tell("keep_publishing", source="teller", for_ms=int(seconds * 1_000))
            work = [asyncio.create_task(self._call(seconds)), asyncio.create_task(self._publish(seconds))]
            await self._make_faults(seconds)
            await asyncio.gather(*work)
            for loaded in await teller.all_reports("load", 2, HUNG_S):
                self.findings.outcomes |= loaded["value"]
            self.findings.published["teller"] = (await teller.report("keep_publishing", HUNG_S))["value"]
            await self._reach_everybody(teller)
            await self._listen()
        return self.findings

    async def _call(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        number = 0
        while time.monotonic() < until_s:
            number += 1
            text = f"run judge {number}"
            call = asyncio.ensure_future(self.runtime.send_message(Text(text), agent("sharp"), timeout_s=CALL_S))
            await asyncio.wait({call}, timeout=HUNG_S)
            assert call.done(), f"{text} hangs"
            error = call.exception()
            self.findings.outcomes[text] = "answered" if error is None else type(error).__name__
            await asyncio.sleep(0.01)

    async def _publish(self, seconds: float) -> None:
        until_s = time.monotonic() + seconds
        count = 0
        while time.monotonic() < until_s:
            await within(self.runtime.publish_message(Number(count), TopicId("news", "judge")), HUNG_S)
            count += 1
            await asyncio.sleep(EVENT_EVERY_S)
        self.findings.published["judge"] = count

    async def _make_faults(self, seconds: float) -> None:
        """One at a time, so that each agent type has a process that can take its agents."""
        until_s = time.monotonic() + seconds
        while time.monotonic() + REST_S < until_s:
            host = self.random.choice(self.hosts)
            fault = self.random.choice(["kills", "freezes", "cuts"])
            self.findings.faults[fault] += 1
            await host.suffer(fault)
            await asyncio.sleep(self.random.uniform(0.1, 4.0))

    async def _reach_everybody(self, teller: Program) -> None:
        await asyncio.sleep(REST_S)
        for kind in ("sharp", "counted"):
            assert await within(self.runtime.send_message(Text("judge"), agent(kind))) == Text("judge")
            assert await teller.ask("call", agent=f"{kind}/default", content="teller") == {"content": "teller"}

    async def _listen(self) -> None:
        """Read what the processes have reported, also those that were killed."""
        for host in self.hosts:
            for process in host.past:
                for report in process._reports:
                    if report["what"] == "ran":
                        self.findings.ran[report["value"]] += 1
                    elif report["what"] == "event":
                        value: dict[str, Any] = report["value"]
                        self.findings.heard.add((value["agent"].partition("/")[0], value["source"], value["number"]))


@contextlib.asynccontextmanager
async def new_soak(command: list[str], seed: int) -> AsyncIterator[Soak]:
    """A soak of which nothing is left after the block; ``command`` runs a C# process."""
    name = new_name()
    settings: dict[str, Any] = {"cluster": name, "discovery": "none", "listen": "loopback", "instance_id": "judge"}
    async with programs() as launch, actors(command) as start, ZmqAgentRuntime(**settings) as judge:
        yield Soak(judge, name, launch, start, seed)


async def main() -> int:
    """Run it from the command line."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=60.0)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        async with new_soak(built(ACTOR, Path(folder)), options.seed) as soak:
            findings = await soak.run(options.seconds)
    sys.stdout.write(f"{findings}\n" + "".join(f"BROKEN: {line}\n" for line in findings.broken()))
    return 1 if findings.broken() else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
