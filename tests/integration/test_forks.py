"""A forked test program can't be told from a new one by what tests look at."""

import json
import os
import signal
import subprocess
import sys

import pytest

from tests.compatibility.releases import PREVIOUS
from tests.support.processes import FORKED
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

PROBE = """
import atexit, json, os, sys, threading
line = input()
threading.Timer(0.01, print, ["from a thread"], {"file": sys.stderr}).start()
atexit.register(print, "at exit", file=sys.stderr)
print(json.dumps([__name__, sys.argv[1:], os.getcwd(), os.getppid(), os.environ["COLOUR"], line]))
print(list(map(os.path.abspath, sys.path)), sorted(os.listdir("/dev/fd")))
sys.exit(3)
"""
IS_FORK = "import sys; print('zmq' in sys.modules)"


def run(python, *arguments, **options):
    done = subprocess.run([python, *arguments], capture_output=True, timeout=DEADLINE_S, check=False, **options)
    return done.returncode, done.stdout.decode().strip(), done.stderr.decode()


@pytest.mark.parametrize("arguments", [["-c", PROBE], ["-m", "probe"], ["probe.py"]], ids=["code", "module", "script"])
def test_fork_has_the_surroundings_and_the_end_of_a_new_interpreter(tmp_path, arguments):
    (tmp_path / "probe.py").write_text(PROBE)
    options = {"cwd": tmp_path, "env": os.environ | {"COLOUR": "red", "PYTHONPATH": "lib"}, "input": b"tea\n"}
    status, output, errors = run(FORKED, *arguments, "a", **options)
    assert (status, json.loads(output.splitlines()[0])[-2:]) == (3, ["red", "tea"])
    assert (status, output, errors) == run(sys.executable, *arguments, "a", **options)


@pytest.mark.parametrize(("setting", "output"), [("1", "tea"), ("", "")])
def test_output_is_buffered_as_the_environment_says(setting, output):
    program = "import os; print('tea'); os._exit(0)"
    assert run(FORKED, "-c", program, env=os.environ | {"PYTHONUNBUFFERED": setting})[1] == output


def test_exception_and_signal_show_in_the_exit_status():
    status, _, errors = run(FORKED, "-c", "1 / 0")
    assert (status, errors.splitlines()[-1]) == (1, "ZeroDivisionError: division by zero")
    assert run(FORKED, "-c", "import os; os.kill(os.getpid(), 9)")[0] == -signal.SIGKILL


def test_successive_programs_have_other_hash_seeds(monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    assert run(FORKED, "-c", "print(hash('a'))") != run(FORKED, "-c", "print(hash('a'))")


def test_program_gets_the_package_of_its_folder(previous):
    assert run(FORKED, "-c", "import zmqagents; print(zmqagents.__version__)", cwd=previous)[1] == PREVIOUS


def test_program_starts_afresh_only_if_a_fork_would_differ(tmp_path, pytestconfig):
    assert run(FORKED, "-c", IS_FORK, cwd=tmp_path)[1] == str(pytestconfig.pluginmanager.has_plugin("forks"))
    assert run(FORKED, "-O", "-c", IS_FORK)[1] == "False"
    assert run(FORKED, "-c", IS_FORK, env=os.environ | {"PYTHONHASHSEED": "71"})[1] == "False"
    (tmp_path / "cbor2.py").touch()
    assert run(FORKED, "-c", IS_FORK, cwd=tmp_path)[1] == "False"


@pytest.mark.real_start
def test_marked_test_starts_its_programs_afresh():
    assert run(FORKED, "-c", IS_FORK)[1] == "False"
