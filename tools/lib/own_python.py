"""Re-executes a program of tools/ with the project's own Python, if the current one lacks its imports."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NoReturn

STARTED = "own_python"
"""The -X option that marks a re-executed program: a missing import is then an error, not a reason to retry."""


def start_again(missing: ModuleNotFoundError, extra: str = "") -> NoReturn:
    """Create .venv if necessary, with the ``extra`` of setup.cfg, and replace this process with one that uses it."""
    if STARTED in sys._xoptions:  # noqa: SLF001 - documented so
        raise missing
    starter = Path(__file__).with_name("own_python")
    os.execv(starter, [str(starter), extra, *sys.argv])  # noqa: S606 - in this process's place
