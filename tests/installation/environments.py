"""Interpreters with chosen versions of packages, and programs that run in them."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.cache import cached_packages, uv, wheels_only
from tests.support.clusters import new_name
from tests.support.forwarders import clean_environment
from tests.support.timeouts import DEADLINE_S
from zmqagents.keys import make_key


def environment_with(resolution, requirements):
    """An interpreter with these packages."""

    def install_packages(folder, constraints):
        uv("venv", "--allow-existing", "--python", sys.executable, folder)
        options = [*wheels_only(), "--resolution", resolution, "--constraint", constraints]
        uv("pip", "install", "--python", folder, *options, *requirements)

    inputs = [sys.version, sys.base_prefix, *requirements]
    return cached_packages(f"packages-{resolution}", inputs, install_packages) / "bin/python"


def run_installed(python, wheel, tmp_path, arguments, state):
    """As ``run_program``, with the wheel installed outside the interpreter's environment, which tests share."""
    site = tmp_path / "site"
    uv("pip", "install", "--python", python, "--no-deps", "--no-cache", "--target", site, wheel)
    run_program(python, site, tmp_path, arguments, state)


def run_program(python, site, tmp_path, arguments, state):
    """Run a program of this folder. It must end by printing where in ``site`` it has imported zmqagents from."""
    environment = clean_environment() | {
        "PATH": os.pathsep.join([str(site / "bin"), str(python.parent)]),
        "PYTHONPATH": str(site),
        "ZMQAGENTS_CLUSTER": new_name(),
        "ZMQAGENTS_CLUSTER_KEY": make_key(),
        "ZMQAGENTS_LISTEN": "loopback",
        "ZMQAGENTS_STATE": state,
    }
    command = [python, Path(__file__).with_name(arguments[0]), *arguments[1:]]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True, **pipes) as smoke:
        try:
            output, log = smoke.communicate(timeout=3 * DEADLINE_S)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(smoke.pid, signal.SIGKILL)
    assert "Traceback" not in log, log
    assert (smoke.returncode, output) == (0, str(site / "zmqagents/__init__.py")), log
