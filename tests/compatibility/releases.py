"""Earlier releases, taken from the clone's history. EARLIER_VERSION names the commit of the latest one."""

import os
import subprocess
import sys
from pathlib import Path

from tests.integration.processes import ROOT
from tests.requirements import require
from tests.timeouts import DEADLINE_S

LATEST = Path(__file__).with_name("EARLIER_VERSION").read_text().strip()
PRERELEASE = "f3eb68a"  # claims wire protocol 1, but encodes frames differently


def checkout(commit, folder, paths=("zmqagents", "tests")):
    """Extract these paths of a commit into the folder, and return it."""
    archive = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=False)
    require(archive.returncode == 0, f"needs a clone with its history: {archive.stderr.decode()}")
    subprocess.run(["tar", "x", "-C", folder], input=archive.stdout, check=True)
    return folder


def run_python(source, *arguments, timeout_s=2 * DEADLINE_S):
    """The output of a Python process that imports from ``source`` first. It must exit with 0."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("ZMQAGENTS_", "PYTEST_"))}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=source,
        env={**environment, "PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
