"""One run of the soak. One worker and the server live throughout, so that no restart hides a leak of theirs."""

from __future__ import annotations

import asyncio
import itertools
import logging
import re
import secrets
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import httpx
from autogen_core import AgentId
from autogen_core.exceptions import UndeliverableException

from tests.integration.state.dumps import dump
from tests.support.processes import Program
from tools.chaos_program.site import LEAVE_S, ROOT, START_S, ChaosError
from tools.chaos_program.soak.agents import Deposit
from tools.chaos_program.soak.growth import OBJECTS, Growth, Sample, growths
from tools.chaos_program.soak.settings import CONVERSATIONS, FAILING_TEXT, RETENTION_S, USER_HEADER
from zmqagents import ZmqAgentRuntime, ZmqAgentsError

logger = logging.getLogger("chaos")

WARM_UP_S = 12.0  # all lifetimes have passed, and all modules are imported
USERS_PER_S = 6.0
CLIENTS_PER_S = 1.0
MAX_BEHIND_S = 2.0  # of starts, whose work may be under way together
SAMPLE_S = 0.5
MAX_FAILED_SHARE = 0.1  # a kill fails the calls under way, and a short retention the readers that it delays


class Soak:
    """The processes and the load of a run on the store at ``url``."""

    def __init__(self, folder: Path, url: str, seconds: float) -> None:
        self._folder = folder
        self._url = url
        self._seconds = seconds
        self._cluster = f"soak-{secrets.token_hex(6)}"
        self._programs: list[Program] = []
        self._baselines: dict[Program, int] = {}
        """The allocated blocks of each process that lives throughout, before the load."""
        self._samples: list[Sample] = []
        self._started: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()

    async def run(self) -> list[Growth]:
        """Raises ChaosError if a process or too much of the load fails."""
        try:
            await self._run()
            result = growths(self._samples)
        except (AssertionError, ValueError) as error:
            raise ChaosError(str(error)) from error
        finally:
            await asyncio.gather(*(program.end() for program in self._programs))
            for number, program in enumerate(self._programs):
                (self._folder / f"{number}-{program.name}.log").write_text(program.stderr, encoding="utf-8")
        for name in ("users", "clients"):
            if self.counts[f"failed {name}"] > MAX_FAILED_SHARE * self.counts[name]:
                raise ChaosError(f"{self.counts[f'failed {name}']} {name} have failed, and {self.counts[name]} not")
        return result

    async def _run(self) -> None:
        worker = await self._start("worker", "ready")  # first, since it creates the store's tables
        server, other = await asyncio.gather(self._start("server", "serving"), self._start("restarting", "ready"))
        for program in (worker, server):
            self._baselines[program] = (await program.ask("memory"))["blocks"]
        [base_url] = re.findall(r"http://127\.0\.0\.1:\d+", server.stderr)
        async with httpx.AsyncClient(base_url=base_url, timeout=START_S, trust_env=False) as http:
            begin_s = time.monotonic() + WARM_UP_S
            tasks = [
                asyncio.create_task(self._measure(begin_s)),
                asyncio.create_task(self._restart(other, begin_s)),
                asyncio.create_task(self._repeat("users", USERS_PER_S, lambda number: _visit(http, number))),
                asyncio.create_task(self._repeat("clients", CLIENTS_PER_S, self._connect)),
            ]
            try:
                done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
            finally:
                await _cancel(tasks)

    async def _start(self, role: str, ready_text: str) -> Program:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "tools.chaos_program.soak.process", role, self._cluster, self._url),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C comes to the conductor alone
        )
        program = Program(role, process)
        self._programs.append(program)
        await program.log(ready_text, START_S)
        return program

    async def _measure(self, begin_s: float) -> None:
        while (progress := (time.monotonic() - begin_s) / self._seconds) <= 1:
            rows = await asyncio.to_thread(dump, self._url)
            values = {}
            store = {"store rows": len(rows), "store bytes": sum(len(row) for _, row in rows)}
            for program, baseline in self._baselines.items():
                memory = await program.ask("memory")
                values[f"{program.name} RSS KiB"] = memory["rss"] >> 10
                # Most of the RSS is imported code, beside which a small leak would pass.
                values[f"{program.name} {OBJECTS}"] = memory["blocks"] - baseline
            self._samples.append(Sample(progress, self._started["users"], values, store))
            logger.info("%.2f %s %s %s", progress, store, values, Counter(table for table, _ in rows).most_common(6))
            await asyncio.sleep(SAMPLE_S)

    async def _restart(self, program: Program, begin_s: float) -> None:
        """Each third of the run has a stop and a kill, at the same times."""
        for number in itertools.count():
            await asyncio.sleep(begin_s + number * self._seconds / 6 - time.monotonic())
            if number % 2:
                program.kill()
                await program.exit_code(LEAVE_S)
            else:
                await program.stop()
            self.counts["restarts"] += 1
            program = await self._start("restarting", "ready")

    async def _repeat(self, name: str, per_s: float, work: Callable[[int], Coroutine[Any, Any, None]]) -> None:
        """Start the work at a constant rate, so that a steady state has a constant size."""

        async def count(number: int) -> None:
            try:
                await work(number)
            except (ChaosError, httpx.HTTPError, ZmqAgentsError, UndeliverableException) as error:
                logger.warning("one of the %s has failed: %r", name, error)
                self.counts[f"failed {name}"] += 1
            else:
                self.counts[name] += 1

        running: list[asyncio.Task[None]] = []
        begin_s = time.monotonic()
        try:
            for number in itertools.count():
                await asyncio.sleep(begin_s + number / per_s - time.monotonic())
                for task in [one for one in running if one.done()]:
                    running.remove(task)
                    task.result()
                if len(running) < per_s * MAX_BEHIND_S:
                    self._started[name] += 1
                    running.append(asyncio.create_task(count(number)))
                else:  # more load would only fail, since jobs would expire before they are read
                    self.counts[f"{name} skipped on a busy machine"] += 1
        finally:
            await _cancel(running)

    async def _connect(self, number: int) -> None:
        """A short-lived client, with the store."""
        agent = AgentId("account", f"client-{number}")
        async with ZmqAgentRuntime(cluster=self._cluster, state=self._url, event_retention_s=RETENTION_S) as runtime:
            await runtime.send_message(Deposit(1), agent, message_id="deposit")
            await (await runtime.submit(Deposit(1, pause_s=0.1), agent, retention_s=RETENTION_S)).result()


async def _visit(http: httpx.AsyncClient, number: int) -> None:
    """A new user takes two turns, of which the second may fail, and has a job run. Some delete their conversation."""
    headers = {USER_HEADER: f"user-{number}"}
    chat = f"/conversations/{CONVERSATIONS[number % len(CONVERSATIONS)]}/first"
    for turn, text in enumerate(["Hello", "Again" if number % 5 else FAILING_TEXT]):
        (await http.put(f"{chat}/turns/{turn}", json={"text": text}, headers=headers)).raise_for_status()
        events = (await http.get(f"{chat}/turns/{turn}/events", headers=headers)).raise_for_status().text
        if ('"failed"' if text == FAILING_TEXT else '"succeeded"') not in events:
            raise ChaosError(f"the turn {text!r} has ended with {events[-300:]!r}")
    as_job = {**headers, "idempotency-key": "deposit"}
    (await http.post("/agents/account/main/calls/Deposit", json={"amount": 1}, headers=as_job)).raise_for_status()
    if not number % 7:
        (await http.delete(chat, headers=headers)).raise_for_status()


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
