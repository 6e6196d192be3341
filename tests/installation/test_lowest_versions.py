"""The adapters' own tests, with every dependency at the lowest version that setup.cfg and the other packages admit."""

import os
import subprocess

import pytest

from tests.cache import ROOT, declared_requirements
from tests.installation.environments import environment_with

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.timeout(3600)]

PYTHON = "3.11"  # the oldest that all frameworks support
INDIRECT = [
    "langchain-core",
    "langgraph-checkpoint",
    "langgraph-prebuilt",
]  # uv lowers only what it is given
SUITES = {
    "differential": ["tests/differential"],
    "conversations": ["tests/integration/conversations"],
    "others": [
        "tests/integration/frameworks/test_agent_framework.py",
        "tests/integration/frameworks/test_agentchat.py",
        "tests/integration/frameworks/test_migration.py",
        "tests/integration/http/test_client_input.py",
        "tests/property/test_session_changes.py",
        "tests/unit/test_pydantic_ai_deps.py",
    ],
}


@pytest.mark.parametrize("suite", SUITES)
def test_adapters_pass_their_tests(suite, tmp_path):
    requirements = [*declared_requirements(["test", "langgraph"], python_version=PYTHON), *INDIRECT]
    python = environment_with(PYTHON, "lowest-direct", requirements)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "--basetemp", tmp_path]
    done = subprocess.run(
        [*command, *SUITES[suite]], cwd=ROOT, env=environment | {"PYTHONPATH": str(ROOT)}, check=False
    )
    assert done.returncode == 0, "see the captured output"
