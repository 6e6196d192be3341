"""The tests of the adapters and stores, with the lowest versions that setup.cfg and the other packages admit."""

import os
import subprocess

import pytest

from tests.installation.environments import environment_with
from tests.support.cache import ROOT, declared_requirements

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.timeout(3600)]

PYTHON = "3.11"  # the oldest that all frameworks support
INDIRECT = [
    "langchain-core",
    "langgraph-checkpoint",
    "langgraph-prebuilt",
]  # uv lowers only what it is given
ADAPTERS = ["agent_framework", "agentchat", "langgraph", "openai_agents", "pydantic_ai"]
SUITES = {
    "adapters": [f"tests/integration/{name}" for name in ADAPTERS],
    "differential": ["tests/differential"],
    "conversations": ["tests/integration/conversations"],
    "stores": ["tests/contract/test_store.py", "tests/contract/test_store_records.py"],
    "others": [
        "tests/integration/docs/test_trimming_recipes.py",
        "tests/integration/examples/test_chat_backend.py",
        "tests/integration/test_migration.py",
        "tests/integration/http/test_client_input.py",
        "tests/property/test_session_changes.py",
        "tests/unit/pydantic_ai/test_deps.py",
    ],
}


@pytest.mark.parametrize("suite", SUITES)
def test_suite_passes(suite, tmp_path):
    requirements = [*declared_requirements(["test", "langgraph"], python_version=PYTHON), *INDIRECT]
    python = environment_with(PYTHON, "lowest-direct", requirements)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "--basetemp", tmp_path]
    command += ["-W", "ignore:unclosed <socket:ResourceWarning"]  # redis 5.0 leaks one when it fails to connect
    command += ["-W", "ignore:'click.:DeprecationWarning"]  # an old typer imports what a new click deprecates
    done = subprocess.run(
        [*command, *SUITES[suite]], cwd=ROOT, env=environment | {"PYTHONPATH": str(ROOT)}, check=False
    )
    assert done.returncode == 0, "see the captured output"
