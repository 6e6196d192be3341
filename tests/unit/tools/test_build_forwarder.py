"""tools/build_forwarder, as far as it gets without a package index. That its file works: tests/integration."""

from __future__ import annotations

import configparser
import re
import subprocess
import sys
from pathlib import Path

from packaging.requirements import Requirement

from tests.support.requirements import require_tool
from tests.support.timeouts import DEADLINE_S

ROOT = Path(__file__).resolve().parents[3]
TOOL = ROOT / "tools" / "build_forwarder"
LOCK = ROOT / "tools" / "lib" / "forwarder.lock"


def run(*arguments: str, cwd: Path, **environ: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(TOOL), *arguments]
    return subprocess.run(
        command, cwd=cwd, env=environ, capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )


def test_help_explains_the_tool_when_called_from_anywhere(tmp_path: Path) -> None:
    shown = run("--help", cwd=tmp_path)
    assert shown.returncode == 0
    assert "tools/build_forwarder --output /usr/local/bin/zmqagents-forwarder" in shown.stdout


def test_tool_says_which_program_is_missing_and_how_to_get_it(tmp_path: Path) -> None:
    ran = run("--work", "work", cwd=tmp_path, PATH=str(tmp_path))
    assert ran.returncode == 1
    assert "needs the program" in ran.stderr
    assert "apt-get install" in ran.stderr
    assert not list(tmp_path.iterdir())


def test_lock_names_versions_that_the_package_allows_with_their_hashes() -> None:
    locked = {}
    for entry in re.split(r"\n(?=\w)", LOCK.read_text(encoding="ascii")):
        if not entry.startswith("#"):
            name, version = entry.split()[0].split("==")
            locked[name] = version
            assert re.search(r"--hash=sha256:[0-9a-f]{64}", entry), f"{name} has no hash"
    metadata = configparser.ConfigParser()
    metadata.read(ROOT / "setup.cfg", encoding="utf-8")
    wanted = [Requirement(line) for line in metadata["options"]["install_requires"].strip().splitlines()]
    assert {"msgspec", "pyzmq", "pyinstaller"} <= locked.keys()
    assert all(locked[one.name] in one.specifier for one in wanted if one.name in locked)


def test_tool_shows_what_failed(tmp_path: Path) -> None:
    for name in ("ldd", "objdump", "objcopy"):
        (tmp_path / name).write_text("#!/bin/sh\n", encoding="ascii")
        (tmp_path / name).chmod(0o755)
    ran = run("--work", str(tmp_path / "work"), cwd=tmp_path, PATH=str(tmp_path), PYTHON=require_tool("false"))
    assert ran.returncode == 1
    assert "venv failed with 1" in ran.stderr
