"""The tests of the runtime, adapters and stores, with the lowest versions that setup.cfg and other packages admit."""

import os
import subprocess

import pytest

from tests.installation.environments import environment_with
from tests.support.cache import ROOT, declared_requirements
from tests.support.effort import soak

pytestmark = [pytest.mark.integration, pytest.mark.timeout(3600)]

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
TEST_TOOLS = ("pytest", "pytest-asyncio", "pytest-timeout")


def run_pytest(python, arguments, tmp_path):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [python, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", "--basetemp", tmp_path]
    done = subprocess.run([*command, *arguments], cwd=ROOT, env=environment | {"PYTHONPATH": str(ROOT)}, check=False)
    assert done.returncode == 0, "see the captured output"


@pytest.mark.soak
@pytest.mark.parametrize("suite", SUITES)
def test_suite_passes(suite, tmp_path):
    requirements = [*declared_requirements(["test", "langgraph"]), *INDIRECT]
    python = environment_with("lowest-direct", requirements)
    options = ["-W", "ignore:unclosed <socket:ResourceWarning"]  # redis 5.0 leaks one when it fails to connect
    options += ["-W", "ignore:'click.:DeprecationWarning"]  # an old typer imports what a new click deprecates
    run_pytest(python, [*options, *SUITES[suite]], tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["single", *soak("pair")])
def test_runtime_conforms_on_the_lowest_autogen(kind, tmp_path):
    """The other suites can't show that, because AgentChat pins the newest AutoGen Core. So this omits its teams."""
    exact = [line.replace(">=", "==") for line in declared_requirements([])]
    python = environment_with("highest", [*exact, *TEST_TOOLS, "opentelemetry-sdk"])
    options = ["--confcutdir=tests/conformance", "--ignore-glob=*/test_team_*", "-p", "tests.installation.old_autogen"]
    run_pytest(python, [*options, "-k", kind, "tests/conformance"], tmp_path)
