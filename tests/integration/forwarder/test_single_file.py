"""The forwarder as one executable file, which needs nothing of the system it runs on."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from tests.support.agents import Echo, agent
from tests.support.clusters import Cluster, eventually, within
from tests.support.forwarders import Lab, get, new_lab
from tests.support.messages import Text
from tests.support.single_file import BUILD_S
from tests.support.timeouts import DEADLINE_S
from tests.support.unreachable import dead_end
from zmqagents._version import __version__
from zmqagents.keys import forwarder_key, make_key

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.timeout(BUILD_S + 60)]

KEY = make_key()
NOTHING = {"PATH": ""}


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    async with new_lab() as made:
        yield made


def test_file_prints_its_version_with_an_empty_environment(single_file: Path) -> None:
    done = subprocess.run(
        [single_file, "--version"], env={}, capture_output=True, text=True, timeout=DEADLINE_S, check=True
    )
    assert done.stdout == f"zmqagents-forwarder {__version__}\n"
    assert 5_000_000 < single_file.stat().st_size < 40_000_000


def test_file_contains_no_cryptography(single_file: Path) -> None:
    content = single_file.read_bytes()  # its tables name each module and library, uncompressed
    assert b"zmqagents.forwarder.service" in content
    assert b"msgspec/_core" in content
    assert b"cryptography" not in content


async def test_file_relays_sealed_calls_with_a_forwarder_key(lab: Lab, cluster: Cluster, single_file: Path) -> None:
    environment = {**NOTHING, "ZMQAGENTS_CLUSTER_KEY": forwarder_key(KEY, cluster.name)}
    program = await lab.program("--cluster", cluster.name, command=[str(single_file)], environment=environment)
    broker_url = program.endpoint.replace("tcp://", "sealed://")
    with dead_end() as address:
        _, caller = await cluster.pair(Echo, cluster_key=KEY, broker_url=broker_url, seeds=[], advertise=address)
        assert await within(caller.send_message(Text("hi"), agent("echo"))) == Text("hi")
        assert [peer.path for peer in caller.peers()] == ["forwarded"]
    await program.stop()


async def test_file_relays_with_a_key_and_stops_on_request(lab: Lab, single_file: Path) -> None:
    environment = {**NOTHING, "ZMQAGENTS_CLUSTER_KEY": KEY}
    program = await lab.program("--health", "127.0.0.1:0", command=[str(single_file)], environment=environment)
    a, b = await lab.attached(program, key=KEY), await lab.attached(program, key=KEY)
    written = [a.write(b, b"x" * 100), a.write(b, b"y" * 300_000)]
    await b.until(lambda: len(b.got) == 2)
    assert b.got == written
    assert (await get(program.health, "/healthz"))[0] == 200
    await program.stop()


async def test_killing_the_file_leaves_no_process_behind(lab: Lab, single_file: Path, tmp_path: Path) -> None:
    environment = {**NOTHING, "TMPDIR": str(tmp_path), "XDG_STATE_HOME": str(tmp_path)}
    program = await lab.program(command=[str(single_file)], environment=environment)
    started = psutil.Process(program.pid).children(recursive=True)
    assert started
    program.kill()
    await eventually(lambda: not any(process.is_running() for process in started))
