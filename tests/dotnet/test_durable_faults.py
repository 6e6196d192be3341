"""No update of a DurableAgent is lost or doubled while its hosts and sidecars are killed, restarted or cut off."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest

from tests.dotnet.ledgers import Site, becomes, new_site
from tests.dotnet.programs import MARKS
from tests.network.namespaces import Lab, lan
from tests.support.processes import Program
from tests.support.timeouts import DEADLINE_S
from zmqagents.keys import make_key

pytestmark = [*MARKS, pytest.mark.slow]

UPDATES_BETWEEN_FAULTS = 6  # of each ledger
PARTITION_S = 12.0  # long enough for both sides to declare the other dead, and to take its agents


class Run:
    """A load on two sidecars and two C# hosts; with a network, one of each is on the machines "a" and "b"."""

    load: Program

    def __init__(self, site: Site, net: Lab | None = None) -> None:
        self._site = site
        self._net = net
        self._running: dict[tuple[str, str], Program] = {}

    def _on(self, machine: str) -> dict[str, Any]:
        net = self._net
        return {} if net is None else {"prefix": net.inside(machine), "listen": net.address(machine)}

    async def begin(self) -> None:
        self.load = await self._site.python("ledger_load", **self._on("a"))
        self._site.network["seeds"] = await self.load.ask("endpoint")
        await asyncio.gather(*(self._start(role, machine) for role in ("host", "sidecar") for machine in "ab"))
        await self.load.ask("begin")
        await self.progress()

    async def _start(self, role: str, machine: str) -> None:
        start = (
            self._site.sharp(**self._on(machine)) if role == "host" else self._site.python(role, **self._on(machine))
        )
        self._running[role, machine] = await start

    async def progress(self) -> None:
        wanted = await self.load.ask("count") + UPDATES_BETWEEN_FAULTS

        async def has_progressed() -> bool:
            return bool(await self.load.ask("count") >= wanted)

        try:
            await becomes(has_progressed, wanted=True)
        except AssertionError as error:
            logs = (f"{program}:\n{program.stderr}" for program in (self.load, *self._running.values()))
            raise AssertionError("a ledger has stalled\n" + "\n".join(logs)) from error

    async def restart(self, role: str, machines: str, *, kills: bool = True) -> None:
        programs = [self._running[role, machine] for machine in machines]
        await asyncio.gather(*(program.end() if kills else program.stop() for program in programs))
        await asyncio.gather(*(self._start(role, machine) for machine in machines))
        await self.progress()

    async def audit(self) -> None:
        await becomes(lambda: self.load.ask("audit"), {}, 3 * DEADLINE_S)
        totals = await self.load.ask("totals")
        print(totals)  # noqa: T201 - for -s
        assert totals["retries"], "no fault has hit a call"


async def test_no_update_is_lost_or_doubled_when_hosts_and_sidecars_are_killed(tmp_path_factory, tmp_path) -> None:
    async with new_site(tmp_path_factory, tmp_path) as site:
        run = Run(site)
        await run.begin()
        for role, machines in (("host", "a"), ("sidecar", "a"), ("host", "ab"), ("sidecar", "b")):
            await run.restart(role, machines)
        await run.audit()


@pytest.mark.soak
@pytest.mark.network
@pytest.mark.timeout(900)
async def test_no_update_is_lost_or_doubled_in_kills_and_partitions(tmp_path_factory, engine_url: str) -> None:
    chance = random.Random(engine_url.partition(":")[0])
    with lan("a", "b") as net:
        async with new_site(tmp_path_factory, engine_url) as site:  # which both sides of a partition reach
            site.network["cluster_key"] = make_key()
            run = Run(site, net)
            await run.begin()
            for _ in range(2):
                for role in ("host", "sidecar") * 3:
                    await run.restart(role, chance.choice(("a", "b", "ab")), kills=chance.random() < 0.75)
                net.separate("a", "b")
                await asyncio.sleep(PARTITION_S)
                net.join("a", "b")
                await run.progress()
            await run.audit()
