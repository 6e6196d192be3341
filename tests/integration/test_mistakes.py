"""A test of the manual or of an example fails if it, or a program that it starts, logs a mistake."""

import os
import shutil
import subprocess
import sys

from tests.support.processes import DEADLINE_S, ROOT

PROGRAM = """
import asyncio

from autogen_core import TopicId

from zmqagents import ZmqAgentRuntime


async def main(**settings):
    async with ZmqAgentRuntime(discovery="none", listen="loopback", **settings) as runtime:
        await runtime.publish_message("Hello", TopicId("news", "a"))


if __name__ == "__main__":
    asyncio.run(main())
"""
TESTS = """
import asyncio
import logging
import os
import subprocess
import sys

import program

from tests.support.processes import FORKED, ROOT


def test_own_process():
    asyncio.run(program.main())


def test_new_interpreter():
    subprocess.run([sys.executable, "program.py"], check=True)


def test_fork_with_its_own_path():
    subprocess.run([FORKED, "program.py"], env=os.environ | {"PYTHONPATH": str(ROOT)}, check=True)


def test_same_name_below_a_warning(caplog):
    caplog.set_level(logging.INFO, "zmqagents")
    asyncio.run(program.main(on_dead_letter=print))
    assert "has no subscribers" in caplog.text


def test_sentence_alone():
    print("an event has no subscribers, and is dropped")
"""
PLUGIN = """
import sys

from tests.support.forks import ForkServers


def pytest_configure(config):
    if sys.platform == "linux":
        config.pluginmanager.register(ForkServers())
"""


def test_mistake_fails_its_test_in_any_process(tmp_path):
    shutil.copy(ROOT / "tests/integration/examples/conftest.py", tmp_path)
    for name, text in {"program.py": PROGRAM, "test_it.py": TESTS, "with_forks.py": PLUGIN}.items():
        (tmp_path / name).write_text(text)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "with_forks", "-rE"]
    run = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=2 * DEADLINE_S, check=False
    )
    failed = [line.split()[1] for line in run.stdout.splitlines() if line.startswith("ERROR test_it.py")]
    expected = ["own_process", "new_interpreter", "fork_with_its_own_path"]
    assert failed == [f"test_it.py::test_{name}" for name in expected], run.stdout
    assert "5 passed, 3 errors" in run.stdout
