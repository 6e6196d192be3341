"""Starts Windows processes under Wine."""

import asyncio
import os
from subprocess import PIPE

import pytest

from tests.integration.conftest import cluster  # noqa: F401 - a fixture
from tests.support.curve import state_home
from tests.windows.wine import running_wine, windows_python


@pytest.fixture
def wine():
    with running_wine() as running:
        yield running


@pytest.fixture
def python_exe(wine):
    return windows_python(wine)


@pytest.fixture
async def windows(python_exe, tmp_path):
    """``await windows(*arguments, **variables)`` starts python.exe in ``tmp_path``. It is killed after the test."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("ZMQAGENTS_", "XDG_"))}
    inherited["XDG_STATE_HOME"] = f"Z:{state_home(tmp_path / 'state')}"
    started = []

    async def start(*arguments, **variables):
        options = {"cwd": tmp_path, "env": inherited | variables, "stdin": PIPE, "stdout": PIPE, "stderr": PIPE}
        started.append(await asyncio.create_subprocess_exec(*python_exe, *arguments, **options))
        return started[-1]

    yield start
    for process in started:
        if process.returncode is None:
            process.kill()
        process.stdin.close()
        _, log = await process.communicate()
        # Shown if the test has failed. A crash of Wine itself leaves only the status.
        print(f"exit status {process.returncode}:", log.decode(errors="replace"))  # noqa: T201
