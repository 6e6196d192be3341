"""Interpreters and packages that tests install once, into the user's cache folder."""

import configparser
import contextlib
import hashlib
import os
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.version import Version

from zmqagents._platform.locks import FileLock

ROOT = Path(__file__).parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "zmqagents"

newest = False
"""Whether ``--newest`` was given. conftest.py sets it before tests are collected."""


def is_cached(name: str) -> bool:
    return (CACHE / name / ".complete").exists()


def cached(name: str, build: Callable[[Path], object]) -> Path:
    """The folder of that name, which ``build(folder)`` creates if it is missing."""
    folder = CACHE / name
    CACHE.mkdir(parents=True, exist_ok=True)
    with contextlib.closing(FileLock(CACHE / f"{name}.lock")) as lock, lock:
        if not is_cached(name):
            shutil.rmtree(folder, ignore_errors=True)  # left by an interrupted run
            build(folder)
            (folder / ".complete").touch()
    return folder


def uv(*arguments: str | Path, **options: Any) -> subprocess.CompletedProcess[Any]:
    return subprocess.run([sys.executable, "-m", "uv", "--quiet", *arguments], check=True, **options)


def wheels_only() -> list[str]:
    """uv's options to build nothing from source, except orjson where its wheels need a newer glibc."""
    library, version = platform.libc_ver()
    if library == "glibc" and Version(version) < Version("2.39"):
        return ["--only-binary=:all:", "--no-binary=orjson"]
    return ["--only-binary=:all:"]


def upper_bounds(*, except_for: Sequence[str] = ()) -> list[str]:
    """Constraints that exclude releases after those in tools/constraints.txt. ``--newest`` lifts them."""
    lines = [] if newest else (ROOT / "tools/constraints.txt").read_text().splitlines()
    pins = [line.split("==") for line in lines if line and not line.startswith("#")]
    return [f"{name}<={version}" for name, version in pins if name not in except_for]


def cached_packages(
    name: str, inputs: Sequence[str], install: Callable[[Path, Path], object], *, unbounded: Sequence[str] = ()
) -> Path:
    """The folder that ``install(folder, constraints_file)`` fills. Other ``inputs`` or bounds get a new one."""
    bounds = upper_bounds(except_for=unbounded)
    day = time.strftime("%F") if newest else ""  # yesterday's releases may no longer be the newest
    digest = hashlib.sha256(" ".join([*inputs, *bounds, day]).encode()).hexdigest()[:12]

    def build(folder: Path) -> None:
        folder.mkdir()
        (folder / "constraints.txt").write_text("\n".join(bounds))
        install(folder, folder / "constraints.txt")

    return cached(f"{name}-{digest}", build)


def mcp_2() -> Path:
    """A folder for PYTHONPATH, whose MCP SDK 2 shadows the installed SDK 1. The bound on mcp-types sets its version."""
    requirement = "mcp>=2.3,<3"

    def install(folder: Path, constraints: Path) -> None:
        uv("pip", "install", "--python", sys.executable, "--target", folder, "--constraint", constraints, requirement)

    return cached_packages("mcp", [sys.version, requirement], install, unbounded=["mcp"])


def instrumentation() -> Path:
    """A folder for PYTHONPATH with Logfire and OpenInference. Logfire needs an older OpenTelemetry than the tests."""
    frameworks = ["agent-framework", "autogen-agentchat", "langchain", "openai-agents", "pydantic-ai"]
    requirements = ["logfire", *(f"openinference-instrumentation-{name}" for name in frameworks)]
    absent = 'raise ModuleNotFoundError(f"No module named {__name__!r}", name=__name__)\n'

    def install(folder: Path, constraints: Path) -> None:
        uv("pip", "install", "--python", sys.executable, "--target", folder, "--constraint", constraints, *requirements)
        # Both releases share a namespace, so Agent Framework would import the newer one's module, which fails.
        if not (folder / "opentelemetry/logs").exists():
            (folder / "opentelemetry/logs.py").write_text(absent)

    return cached_packages("instrumentation", [sys.version, *requirements, absent], install)


def declared_requirements(extras: Sequence[str], **values: str) -> list[str]:
    """What setup.cfg requires where the environment markers have these values."""
    metadata = configparser.ConfigParser()
    metadata.read(ROOT / "setup.cfg")
    lists = [metadata["options"]["install_requires"], *(metadata["options.extras_require"][name] for name in extras)]
    markers = {}
    for text in lists:  # it grows by the extras that an extra includes
        for line in text.strip().splitlines():
            requirement = Requirement(line)
            if requirement.name == "zmqagents":
                lists.extend(metadata["options.extras_require"][name] for name in sorted(requirement.extras))
            else:
                markers[line] = requirement.marker
    return [line.partition(";")[0] for line, marker in markers.items() if marker is None or marker.evaluate(values)]
