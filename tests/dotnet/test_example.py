"""The guide's commands for examples/dotnet, run verbatim."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.dotnet.programs import MARKS, built, shared
from tests.support.clusters import eventually, new_name
from tests.support.effort import soak
from tests.support.forwarders import clean_environment
from tests.support.processes import DEADLINE_S, ROOT
from tests.support.requirements import require_tool
from tools.lib import dotnet
from zmqagents import ZmqAgentRuntime

pytestmark = MARKS

GUIDE = "".join((ROOT / page).read_text(encoding="utf-8") for page in ("docs/csharp.md", "examples/dotnet/README.md"))


def command(text: str) -> str:
    """The guide's command that has the text in it."""
    blocks: list[str] = re.findall(r"^```sh\n(.*?)^```", GUIDE, re.DOTALL | re.MULTILINE)
    [found] = [line for line in "".join(blocks).splitlines() if text in line]
    return found


def compile_for_mono(folder: Path) -> Path:
    """The folder, in which the guide's command has left the program."""
    require_tool("mcs")
    for name in ("dotnet", "examples"):
        (folder / name).symlink_to(ROOT / name)
    subprocess.run(command("mcs "), shell=True, cwd=folder, check=True, timeout=dotnet.BUILD_S)
    return folder


class Stage:
    """Runs commands of the guide in a cluster of their own."""

    def __init__(self, folder: Path, mono_folder: Path) -> None:
        self.mono_folder = mono_folder
        self.environment = (
            clean_environment()
            | dotnet.settings(folder)
            | {
                "ZMQAGENTS_CLUSTER": new_name(),
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "PYTHONPATH": str(ROOT),
                "PYTHONUNBUFFERED": "1",
                "TERM": "dumb",
            }
        )
        self.running: list[subprocess.Popen[str]] = []

    def start(self, text: str) -> subprocess.Popen[str]:
        """The guide's command that has the text in it."""
        program = subprocess.Popen(
            f"exec {command(text)}",
            shell=True,
            cwd=compile_for_mono(self.mono_folder) if text == "mono " else ROOT,
            env=self.environment,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self.running.append(program)
        return program


@pytest.fixture
def stage(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Stage]:
    folder = shared(tmp_path_factory)
    built(ROOT / "examples" / "dotnet" / "Analytics" / "Analytics.csproj", folder)
    made = Stage(folder, tmp_path)
    yield made
    for program in made.running:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(program.pid, signal.SIGKILL)
        program.communicate()


@pytest.mark.parametrize("program", ["dotnet run", "mono "])
@pytest.mark.parametrize("is_first", [True, *soak(False)])
def test_collector_gets_its_analysis_whoever_starts_first(stage: Stage, program: str, is_first: bool) -> None:
    order = [program, "data_collector"] if is_first else ["data_collector", program]
    started = {text: stage.start(text) for text in order}

    printed, _ = started["data_collector"].communicate(timeout=DEADLINE_S)
    assert printed in GUIDE
    assert "standard deviation 2" in printed
    output = started[program].stdout
    assert output is not None
    assert output.readline() == "analytics: started\n"
    assert output.readline() == "analytics: 8 points from collector/default\n"


@pytest.mark.parametrize("program", ["dotnet run", *soak("mono ")])
async def test_program_leaves_the_cluster_when_asked_to_stop(
    stage: Stage, program: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "zmqagents")
    analytics = stage.start(program)
    assert analytics.stdout is not None
    assert await asyncio.to_thread(analytics.stdout.readline) == "analytics: started\n"
    async with ZmqAgentRuntime(cluster=stage.environment["ZMQAGENTS_CLUSTER"]) as runtime:
        await eventually(runtime.peers)
        analytics.send_signal(signal.SIGTERM)
        await eventually(lambda: not runtime.peers())
    assert ") left" in caplog.text, "and it did not die"
