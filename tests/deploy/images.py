"""Builds the contents of the images in examples/deploy without a container engine: an environment and the files.

The build context is copied first, filtered by ``.dockerignore``, and everything is built from that copy. A needed file
that is ignored is therefore missing here, as in a real build. Dependencies come from the test environment; pip installs
the package itself, with its console scripts.
"""

from __future__ import annotations

import atexit
import fnmatch
import functools
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.deploy.files import DOCKERFILES, ROOT, Image, image
from tests.support.timeouts import DEADLINE_S


@dataclass(frozen=True)
class Place:
    """Where the files of the images are."""

    commands: Path
    """The folder of the environment's commands."""
    folders: Mapping[Path, Path]
    """By Dockerfile: what it has copied."""


def in_context(path: str) -> bool:
    """Whether the file, relative to the root, goes to the builder: the last pattern that matches it decides."""
    wanted = True
    parts = path.split("/")
    above = ["/".join(parts[:length]) for length in range(1, len(parts) + 1)]
    for line in (ROOT / ".dockerignore").read_text().splitlines():
        pattern = line.removeprefix("!")
        if not pattern or pattern.startswith("#"):
            continue
        if any(_matches(one, pattern) for one in above):
            wanted = line.startswith("!")
    return wanted


def _matches(path: str, pattern: str) -> bool:
    if pattern.startswith("**/"):
        return fnmatch.fnmatchcase(path.rpartition("/")[2], pattern[3:])
    return path.count("/") == pattern.count("/") and fnmatch.fnmatchcase(path, pattern)


def make_context(folder: Path) -> Path:
    """A copy of what goes to the builder."""
    for place in ("examples", "zmqagents", "."):
        found = ROOT.glob("*") if place == "." else (ROOT / place).rglob("*")
        for file in found:
            path = file.relative_to(ROOT).as_posix()
            if file.is_file() and in_context(path):
                (folder / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(file, folder / path)
    return folder


def make_environment(folder: Path, context: Path) -> Path:
    """The folder of commands of an environment in which the package is installed, as the Dockerfiles install it."""
    venv.create(folder, with_pip=False)
    python = folder / "bin" / "python"
    variables = {"base": str(folder), "platbase": str(folder)}
    inside = Path(sysconfig.get_path("purelib", "posix_prefix", vars=variables))
    (inside / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n{sysconfig.get_path('platlib')}\n")
    install = ["-m", "pip", "--python", str(python), "install", "--quiet", "--no-deps", "--no-build-isolation"]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PIP_"))}
    done = subprocess.run(
        [sys.executable, *install, "--no-index", str(context)],
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=DEADLINE_S,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return folder / "bin"


def make_files(image: Image, folder: Path, context: Path) -> Path:
    """What the last stage copies from the context, laid out below ``folder``, which stands for its WORKDIR."""
    folder.mkdir()
    for sources, destination in image.copied():
        for source in sources:
            for found in context.glob(source):
                shutil.copy2(found, folder / destination)
    return folder


@functools.cache
def made() -> Place:
    """Both images, built once per test run."""
    folder = Path(tempfile.mkdtemp(prefix="zmqagents-images-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    context = make_context(folder / "context")
    folders = {file: make_files(image(name), folder / name, context) for name, file in DOCKERFILES.items()}
    return Place(make_environment(folder / "venv", context), folders)
