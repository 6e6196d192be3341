"""Builds the forwarder as one executable file."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.processes import ROOT
from tests.support.requirements import require, require_tool
from tests.support.timeouts import DEADLINE_S

BUILD_S = 7 * DEADLINE_S  # half a minute where nothing else runs: pip fetches some 10 MB, and PyInstaller computes


def built_in(folder: Path) -> Path:
    """The file, which the first process that asks for it builds; the others wait.

    Skips the test, or fails it where nothing may be skipped, if no package index can be reached.
    """
    require_tool("objdump")
    file = folder / "zmqagents-forwarder"
    with (folder / "zmqagents-forwarder.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not file.exists():
            _build(file, folder / "zmqagents-forwarder.work")
    return file


def _build(file: Path, work: Path) -> None:
    command: list[str | Path] = [sys.executable, ROOT / "tools" / "build_forwarder", "--work", work, "--output", file]
    built = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_S, check=False)
    shutil.rmtree(work, ignore_errors=True)
    assert "DO NOT MATCH THE HASHES" not in built.stderr, built.stderr
    require("pip failed" not in built.stderr, f"needs a package index: {built.stderr[-300:]}")
    assert built.returncode == 0, built.stderr
