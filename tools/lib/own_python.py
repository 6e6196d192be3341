"""Re-executes a program of tools/ with the project's own Python, if the current one is too old or lacks its imports.

Any python3 may start those programs, so this module and their own files keep to the syntax of Python 3.9.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NoReturn

PYTHON_MINIMUM = (3, 15)

STARTED = "own_python"
"""The -X option that marks a re-executed program: a missing import is then an error, not a reason to retry."""


@contextmanager
def project_imports(extra: str = "") -> Iterator[None]:
    """Surround a program's imports. If they can't work, it starts again in .venv, with the ``extra`` of setup.cfg."""
    if sys.version_info < PYTHON_MINIMUM:
        _start_again(extra)
    try:
        yield
    except ModuleNotFoundError:
        if STARTED in sys._xoptions:  # noqa: SLF001 - documented so
            raise
        _start_again(extra)


def _start_again(extra: str) -> NoReturn:
    """Create .venv if necessary, and replace this process with one that uses it."""
    starter = Path(__file__).with_name("own_python")
    os.execv(starter, [str(starter), extra, *sys.argv])  # noqa: S606 - in this process's place
