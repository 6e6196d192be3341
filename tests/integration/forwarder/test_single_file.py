"""The forwarder as one executable file, which needs nothing of the system it runs on."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import psutil
import pytest

from tests.support.clusters import eventually
from tests.support.forwarders import Lab, get, new_lab
from tests.support.single_file import BUILD_S
from tests.support.timeouts import DEADLINE_S
from zmqagents._version import __version__
from zmqagents.keys import make_key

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
    program = await lab.program(command=[str(single_file)], environment={**NOTHING, "TMPDIR": str(tmp_path)})
    started = psutil.Process(program.pid).children(recursive=True)
    assert started
    program.kill()
    await eventually(lambda: not any(process.is_running() for process in started))
