"""Runs ``docker`` and ``kubectl``."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Mapping
from pathlib import Path

TIMEOUT_S = 900.0  # for a first build; every wait has a shorter limit of its own
SHOWN_LINES = 40


class DeployError(Exception):
    """The test can't go on; includes the failed command's output."""


def run(
    *command: str | Path, folder: Path | None = None, variables: Mapping[str, str] | None = None, stdin: str = ""
) -> str:
    """Return the command's output. Raises DeployError."""
    words = [*map(str, command)]
    try:
        done = subprocess.run(
            words,
            cwd=folder,
            env={**os.environ, **(variables or {})},
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT_S,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DeployError(f"{words[0]} can't be run: {error}") from None
    if done.returncode:
        output = (done.stdout + done.stderr).splitlines()[-SHOWN_LINES:]
        raise DeployError("\n".join([f"{shlex.join(words)} has failed:", *output]))
    return done.stdout
