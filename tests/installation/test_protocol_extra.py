"""The README's commands for the protocol work with only the extra that they install."""

import re
import subprocess

import pytest

from tests.installation.environments import environment_with
from tests.support.cache import ROOT, declared_requirements
from tests.support.clusters import new_name
from tests.support.forwarders import clean_environment

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(900)]  # the first run installs packages

COMMANDS = [
    "pip install -e '.[protocol-tests]'",
    "pytest tests/property/test_cluster_machine.py",
    "tools/check-member -- python tools/check_member_program/probe.py",
]
FOLDERS = "tests/property tests/unit/protocol tests/conformance"


@pytest.fixture(scope="module")
def run():
    """Runs a command in the clone, as if that environment were active. Returns its output."""
    python = environment_with("highest", declared_requirements(["protocol-tests"]))
    environment = clean_environment() | {"PYTHONPATH": str(ROOT), "ZMQAGENTS_REQUIRE_ALL": "0"}
    environment["PATH"] = f"{python.parent}:{environment['PATH']}"
    environment = {name: value for name, value in environment.items() if not name.startswith("PYTEST_")}

    def run(command):
        done = subprocess.run(
            ["sh", "-c", command], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


@pytest.mark.parametrize("page", ["README.md", "docs/protocol-tests.md"])
def test_page_has_these_commands(page):
    assert "\n".join(COMMANDS) in re.sub(" +# .*", "", (ROOT / page).read_text())


def test_folders_run_without_the_files_that_need_a_framework(run):
    output = run(f"pytest -q {FOLDERS} -k 'test_send.py or test_members_that_start_together'")
    assert re.search(r"\b[1-9]\d* passed", output)
    assert re.search(r"test_team_state.py:1: needs the package autogen_agentchat", output)


@pytest.mark.soak
def test_all_tests_of_the_folders_pass(run):
    assert " passed" in run(f"pytest -q {FOLDERS}")


def test_python_member_is_checked(run):
    command = COMMANDS[2].replace(" -- ", f" --cluster {new_name()} --walks 3 -- ")
    assert "responses" in run(command)
