"""A cluster under load moves to a sealed forwarder and rotates its key, by the commands of the manual.

Two members call each other's agents throughout. They advertise a dead end, so only forwarders connect them.
"""

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.actors import ask, start, told
from tests.support.clusters import eventually, within
from tests.support.forwarders import ForwarderProgram, Lab, new_lab
from tests.support.processes import ROOT, Launch, Program
from tests.support.timeouts import DEADLINE_S, NEVER_S
from tests.support.unreachable import dead_end
from zmqagents.config import keys_from_file
from zmqagents.keys import make_key

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(6 * DEADLINE_S)]

GUIDE = (ROOT / "docs/networking.md").read_text() + (ROOT / "docs/reference/networking.md").read_text()
OLD_ADDRESS, NEW_ADDRESS = "203.0.113.9:50051", "203.0.113.1:50051"
# The new forwarder's machine is a folder, so `scp FILE HOST:` becomes a local copy.
SCP = 'scp() { cp "$1" "${2%:}/"; }\n'

OTHER_SIDE = {"left": "right", "right": "left"}
AGENTS_PER_CALLER = 4
CALL_EVERY_S = 0.01
CALLS_PER_STEP = 10
"""How many calls each member must handle after a change, before the next one."""


def section(heading: str) -> str:
    return GUIDE.partition(f"# {heading}\n")[2].partition("\n##")[0]


def scripts(heading: str) -> list[str]:
    return re.findall(r"```sh\n(.*?)```", section(heading), re.DOTALL)


class Members:
    """One member on each side. It hosts that side's tallies, and keeps calling those of the other."""

    def __init__(self, launch: Launch, cluster: str, key_file: Path, advertise: str) -> None:
        self._launch = launch
        self._cluster = cluster
        self._key_file = key_file
        self._advertise = advertise
        self._running: dict[str, Program] = {}
        self._started = 0
        self._sent: Counter[str] = Counter()
        self._executed: list[tuple[str, int]] = []

    async def begin(self, broker_url: str) -> None:
        for side in OTHER_SIDE:
            self._running[side] = await self._start(side, broker_url)
        for side, member in self._running.items():
            await self._keep_calling(member, side)
        await self.until_calls_cross()

    async def restart(self, broker_url: str) -> None:
        """Replace one after the other. A successor joins before its predecessor leaves."""
        for side, other_side in OTHER_SIDE.items():
            leaving = self._running[side]
            successor = await self._start(side, broker_url)
            for member in (successor, leaving, self._running[other_side]):
                await ask(member, "wait_for", agent_type=side, count=2)
            await self._keep_calling(successor, side)
            self._running[side] = successor
            await self._rest(leaving)
            await self._stop(leaving)
            await self.until_calls_cross()

    async def until_calls_cross(self) -> None:
        """Return once each member has handled further calls, which only a forwarder can have carried."""
        for member in self._running.values():
            await within(_handles(member, CALLS_PER_STEP))
            assert {peer["path"] for peer in await ask(member, "peers")}.isdisjoint({"direct", "accepted"})

    async def end(self) -> None:
        """Stop them. AssertionError unless every call has run exactly once."""
        for member in self._running.values():
            await self._rest(member)
        for member in self._running.values():
            await self._stop(member)
        assert len(set(self._executed)) == len(self._executed)
        assert Counter(key for key, _ in self._executed) == self._sent

    async def _start(self, side: str, broker_url: str) -> Program:
        self._started += 1
        [member] = await start(
            self._launch,
            self._cluster,
            f"{side}-{self._started}",
            count=False,
            kinds={side: "tally"},
            discovery="none",
            listen="loopback",
            advertise=self._advertise,
            broker_url=broker_url,
            **keys_from_file(str(self._key_file), "the key file"),
        )
        return member

    async def _keep_calling(self, member: Program, side: str) -> None:
        target = OTHER_SIDE[side]
        await ask(member, "wait_for", agent_type=target, count=1)
        keys = [f"{side}-{self._started}-{number}" for number in range(AGENTS_PER_CALLER)]
        await member.tell("keep_adding", keys=keys, seconds=NEVER_S, every_s=CALL_EVERY_S, agent_type=target)

    async def _rest(self, member: Program) -> None:
        """End its calls. AssertionError if one has failed."""
        await ask(member, "rest")
        called = await told(member, "keep_adding")
        assert called["failed"] == [], member.stderr
        self._sent.update(called["sent"])

    async def _stop(self, member: Program) -> None:
        await member.stop()
        self._executed += [(key, number) for key, number in (await member.report("stopped"))["executed"]]


async def _handles(member: Program, count: int) -> None:
    goal = len(await ask(member, "executed")) + count
    while len(await ask(member, "executed")) < goal:  # noqa: ASYNC110 - another process
        await asyncio.sleep(CALL_EVERY_S)


async def run(script: str, folder: Path, **variables: str) -> None:
    """Run commands of the guide, which must all succeed."""
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": str(ROOT), **variables}
    command = ["bash", "-e", "-c", SCP + script]
    await asyncio.to_thread(subprocess.run, command, cwd=folder, env=environment, check=True, timeout=DEADLINE_S)


async def move(lab: Lab, members: Members, old: ForwarderProgram, home: Path) -> ForwarderProgram:
    """Take steps 2 to 5, and return the sealed forwarder."""
    await run(scripts("NAT and forwarders")[0], home)
    new = await lab.program("--key-file", str(home / "203.0.113.1/forwarder.key"))
    both, only_sealed = re.findall(r"`BROKER_URL=(\S+)`", section("Move to a sealed forwarder"))
    for broker_url in (both, only_sealed):
        with_old = broker_url.replace(OLD_ADDRESS, old.endpoint.removeprefix("tcp://"))
        await members.restart(with_old.replace(NEW_ADDRESS, new.endpoint.removeprefix("tcp://")))
    await old.stop()
    await members.until_calls_cross()
    return new


async def rotate(members: Members, forwarder: ForwarderProgram, home: Path) -> None:
    [make_new_key] = scripts("Rotate the key")
    renew, send_sighup = scripts("Renew a forwarder's key")
    rounds = re.findall(r"^\| \d \| `(.*)` \|$", section("Rotate the key"), re.MULTILINE)
    assert len(rounds) == 3
    await run(make_new_key, home)
    for write_key_file in rounds:
        await run(write_key_file, home)
        await members.restart(forwarder.endpoint.replace("tcp://", "sealed://"))
        await run(renew, home)
        reloads = forwarder.stderr.count("reloaded: ")
        await run(send_sighup, home, FORWARDER_PID=str(forwarder.pid))
        await eventually(lambda before=reloads: forwarder.stderr.count("reloaded: ") > before)
        await members.until_calls_cross()


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with new_lab() as made:
        yield made


async def test_no_call_fails_while_a_cluster_moves_to_seals_and_rotates_its_key(
    lab: Lab, launch: Launch, tmp_path: Path
) -> None:
    old_key = make_key()
    key_file = tmp_path / "cluster.key"
    key_file.touch(0o600)
    key_file.write_text(old_key)
    (tmp_path / "203.0.113.1").mkdir()
    old = await lab.program("--key-file", str(key_file))
    with dead_end() as address:
        members = Members(launch, lab.name, key_file, address)
        await members.begin(old.endpoint)
        new = await move(lab, members, old, tmp_path)
        await rotate(members, new, tmp_path)
        await members.end()
    assert old_key not in key_file.read_text()
    [copied] = (tmp_path / "203.0.113.1").iterdir()
    assert [line.startswith("zak1-forwarder-") for line in copied.read_text().splitlines()] == [True]
