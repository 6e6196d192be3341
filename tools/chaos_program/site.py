"""The processes of one run, and the faults that befall them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

from tests.support.processes import Program
from tools.chaos_program.journal import Journal
from tools.chaos_program.plan import BRANCHES, SPARED, TELLERS, Fault, Kind
from tools.netlab_program.lab import PREFIX, Lab
from tools.netlab_program.topologies import flat

ROOT = Path(__file__).resolve().parents[2]
START_S = 60.0  # far beyond what a start takes on a busy machine
LEAVE_S = 90.0  # a branch that leaves waits for handlers of some seconds, on its own and on other branches


class ChaosError(Exception):
    """Something that no fault explains, in words."""


def make_lab(hosts: list[str]) -> Lab:
    """These hosts, on one LAN. Raises NetlabError."""
    lab = Lab(f"{PREFIX}{os.getpid()}-0", flat(hosts))
    lab.make()
    return lab


class Site:
    """Starts branches and tellers, in a lab if there is one."""

    def __init__(self, folder: Path, cluster: str, lab: Lab | None) -> None:
        self._folder = folder
        self._cluster = cluster
        self._lab = lab
        self._journal = Journal(str(folder), "conductor")
        self._lives: dict[str, int] = {}
        self._programs: list[Program] = []
        self._turns = {name: asyncio.Lock() for name in BRANCHES}
        self._between: defaultdict[frozenset[str], asyncio.Lock] = defaultdict(asyncio.Lock)
        """For each two hosts: a network that is cut can't be cut again."""
        self._absences = asyncio.Semaphore(len(BRANCHES) - SPARED)
        self.branches: dict[str, Program] = {}
        self.tellers: list[Program] = []

    async def start_branch(self, name: str) -> None:
        """The next life of a branch."""
        self.branches[name] = await self._start("branch", name, name)

    async def start_teller(self, name: str, seed: int) -> None:
        """A process that makes calls."""
        self.tellers.append(await self._start("teller", name, TELLERS, seed=seed))

    async def _start(self, module: str, name: str, host: str, **settings: Any) -> Program:
        life = self._lives[name] = self._lives.get(name, 0) + 1
        settings |= {"cluster": self._cluster, "instance_id": name, "folder": str(self._folder)}
        settings["life"] = f"{name}.{life}"
        inside: list[str] = []
        if self._lab is not None:
            inside = self._lab.inside(host)
            settings |= {"insecure_lan": True, "listen": [self._lab.address(host)], "interfaces": ["eth0"]}
        process = await asyncio.create_subprocess_exec(
            *inside,
            *(sys.executable, "-m", f"tools.chaos_program.{module}", json.dumps(settings)),
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C comes to the conductor alone
        )
        program = Program(settings["life"], process)
        self._programs.append(program)
        await program.report("started", START_S)
        return program

    async def befall(self, fault: Fault) -> None:
        """Let a fault happen, from its beginning to its end, once the branch has come back from its last one.

        Some branches are always there, as agents need a home: a fault waits where it would take away one too many.
        Raises ChaosError if a branch doesn't leave in order, or has ended by itself.
        """
        absent = self._absences if fault.kind in (Kind.KILL, Kind.TERM, Kind.FREEZE) else contextlib.nullcontext()
        between = self._between[frozenset((fault.branch, fault.other))] if fault.other else contextlib.nullcontext()
        async with self._turns[fault.branch], absent, between:
            try:
                await self._befall(fault)
            except ProcessLookupError, ConnectionError:
                branch = self.branches[fault.branch]
                code = await branch.exit_code(LEAVE_S)
                raise ChaosError(f"{branch} ended by itself with {code}; its last words:\n{branch.stderr}") from None

    async def _befall(self, fault: Fault) -> None:
        self._journal.write("fault", kind=fault.kind.value, branch=fault.branch, seconds=fault.seconds)
        branch = self.branches[fault.branch]
        if fault.kind is Kind.KILL:
            branch.kill()
        elif fault.kind is Kind.TERM:
            await self.dismiss(branch)
        elif fault.kind is Kind.FREEZE:
            branch.signal(signal.SIGSTOP)
        elif fault.kind is Kind.BUSY:
            await branch.tell("compute", seconds=fault.seconds)
        await self._pass(fault)
        if fault.kind is Kind.FREEZE:
            branch.signal(signal.SIGCONT)
        elif fault.kind in (Kind.KILL, Kind.TERM):
            await self.start_branch(fault.branch)
        self._journal.write("over", kind=fault.kind.value, branch=fault.branch)

    async def _pass(self, fault: Fault) -> None:
        if self._lab is None or not fault.other:
            await asyncio.sleep(fault.seconds)
            return
        if fault.kind is Kind.RESET:
            with self._lab.breaking(fault.branch, fault.other):
                await asyncio.sleep(fault.seconds)
        else:
            self._lab.separate(fault.branch, fault.other)
            await asyncio.sleep(fault.seconds)
            self._lab.join(fault.branch, fault.other)

    async def dismiss(self, program: Program) -> None:
        """SIGTERM, and wait for its end. Raises ChaosError if that takes too long or is no good end."""
        program.signal(signal.SIGTERM)
        try:
            code = await program.exit_code(LEAVE_S)
        except AssertionError as error:
            raise ChaosError(f"after SIGTERM, {error}") from None
        if code:
            raise ChaosError(f"{program} ended with {code} after SIGTERM; its last words:\n{program.stderr}")

    def complaints(self) -> dict[str, str]:
        """What each process wrote to its standard error, the end of it."""
        return {program.name: program.stderr for program in self._programs}

    async def end(self) -> None:
        """End whatever still runs."""
        await asyncio.gather(*(program.end() for program in self._programs))
