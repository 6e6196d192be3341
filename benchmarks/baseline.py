"""The commit that this tree is compared with. Only its package runs: the workloads and dependencies are this tree's."""

from __future__ import annotations

import subprocess
from pathlib import Path

from .wire import BenchError

ROOT = Path(__file__).resolve().parents[1]

# It stays as later releases appear, so that small losses can't add up.
DEFAULT_BASELINE = "e92ca1b4"

_PACKAGE = "zmqagents"


def at_baseline(contender: str) -> str:
    """Return the label of a contender that runs the baseline. A goal with it as its reference adds it to the row."""
    return f"{contender}@baseline"


def resolve(revision: str) -> str:
    """Return the hash of the commit that git knows by this name. Raises BenchError unless it has the package."""
    try:
        commit = _git("rev-parse", "--verify", "--end-of-options", revision).decode().strip()
        commit = _git("rev-parse", "--verify", "--end-of-options", f"{commit}^{{commit}}").decode().strip()
    except BenchError as error:
        remedy = "Name a hash, a branch or a tag; a shallow clone needs `git fetch --unshallow`"
        raise BenchError(f"{revision!r} is not a commit of this clone ({error}). {remedy}") from None
    if not _git("ls-tree", commit, _PACKAGE):
        raise BenchError(f"{revision!r} has no folder {_PACKAGE}. Name a later commit")
    return commit


def encrypts_by_default(commit: str) -> bool:
    """Return whether the commit's package has the user key."""
    return bool(_git("ls-tree", commit, f"{_PACKAGE}/user_key.py"))


def extract(commit: str, folder: Path) -> None:
    """Write the commit's package into the folder."""
    subprocess.run(["tar", "x", "-C", folder], input=_git("archive", commit, _PACKAGE), check=True)


def _git(*arguments: str) -> bytes:
    try:
        ran = subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, check=False)
    except OSError as error:
        raise BenchError(f"git can't be run: {error}") from None
    if ran.returncode:
        raise BenchError(ran.stderr.decode(errors="replace").strip())
    return ran.stdout
