"""C# programs for .NET and Mono, built once and shared by parallel test processes."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, TypeAlias

import pytest

from tests.compatibility import releases
from tests.support.forwarders import clean_environment
from tests.support.processes import ROOT, Program
from tests.support.requirements import require_tool
from tools.lib.dotnet import BUILD_S, build_program

HERE = Path(__file__).parent
ACTOR = HERE / "actor" / "Actor.csproj"
RUNTIMES = ("dotnet", "mono")
MARKS = [pytest.mark.integration]


def built(project: Path, folder: Path, runtime: str = "dotnet") -> list[str]:
    """The command that runs the program of a project; the first process that asks builds it."""
    require_tool("dotnet" if runtime == "dotnet" else "mcs")
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        return build_program(project, folder) if runtime == "dotnet" else _build_for_mono(project, folder)


def _build_for_mono(project: Path, folder: Path) -> list[str]:
    program = folder / f"{project.stem}.exe"
    if not program.exists():
        sources = [f"-recurse:{ROOT}/dotnet/*.cs", *map(str, project.parent.glob("*.cs"))]
        subprocess.run(["mcs", "-debug", "-warnaserror", f"-out:{program}", *sources], check=True, timeout=BUILD_S)
    return ["mono", "--debug", str(program)]


class Actor(Program):
    """A process of actor/Actor.cs."""

    endpoint = ""
    """Where it listens, once it is a member."""


StartActor: TypeAlias = Callable[..., Awaitable[Actor]]
"""Starts actor/Actor.cs with settings as keywords, and waits until it is a member."""


@contextlib.asynccontextmanager
async def actors(command: list[str]) -> AsyncIterator[StartActor]:
    """A ``StartActor``, whose programs have all ended when the block is left; ``command`` runs one."""
    started: list[Actor] = []
    numbers = itertools.count()

    async def start(*, waits: bool = True, environment: Mapping[str, str] | None = None, **settings: Any) -> Actor:
        process = await asyncio.create_subprocess_exec(
            *command,
            json.dumps({"instance_id": f"sharp-{next(numbers)}", **settings}),
            env=clean_environment() | {"DOTNET_EnableDiagnostics": "0", "TERM": "dumb"} | dict(environment or {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            limit=1 << 24,
        )
        actor = Actor("actor", process)
        started.append(actor)
        if waits:
            actor.endpoint = (await actor.report("started"))["value"]
        return actor

    try:
        yield start
    finally:
        await asyncio.gather(*(actor.end() for actor in started))


def shared(factory: pytest.TempPathFactory) -> Path:
    """Where all processes of this run of the tests build their programs."""
    own = factory.getbasetemp()
    folder = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "dotnet"
    folder.mkdir(exist_ok=True)
    return folder


def previous_csharp(factory: pytest.TempPathFactory) -> Path:
    """A checkout of the previous release, with its C#. Tests share the builds in its folder ``build``."""
    return releases.shared(factory, with_csharp, releases.PREVIOUS)


def with_csharp(commit: str, folder: Path) -> None:
    """Extract a commit's package, libraries and test programs, and add today's released/Program.cs."""
    releases.checkout(commit, folder, ["zmqagents", "dotnet*", "tests/dotnet"])
    shutil.copytree(HERE / "released", folder / "tests/dotnet/released", dirs_exist_ok=True)
    (folder / "build").mkdir()
