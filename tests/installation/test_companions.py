"""The wheel installs as documented beside the usual companions of each framework, and downgrades none of them."""

import json
import os
import re
import subprocess
import sys
import sysconfig
from importlib.metadata import distributions

import pytest
from packaging.requirements import Requirement

from tests.installation.environments import run_program
from tests.support.cache import ROOT, upper_bounds, uv

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

SITE = f".venv/lib/python{sysconfig.get_python_version()}/site-packages"
BOUNDS = upper_bounds(except_for=["mcp"])  # some need SDK 2
# What LangGraph's templates require.
PROJECT = """
[project]
name = "agent"
version = "0.0.1"
requires-python = ">=3.15"
dependencies = ["langgraph", "python-dotenv"]

[dependency-groups]
dev = ["langgraph-cli[inmem]"]

[tool.uv]
constraint-dependencies = {bounds}
"""


def documented(page, pattern):
    [found] = re.findall(pattern, (ROOT / "docs" / page).read_text())
    return found


def langgraph_versions(project):
    installed = distributions(path=[str(project / SITE)])
    return {one.name: one.version for one in installed if one.name.startswith("lang")}


def uv_in(project, *arguments):
    environment = os.environ | {"UV_PROJECT_ENVIRONMENT": str(project / ".venv")}
    # langgraph-api pins a release that has no wheel for this Python, and is slow to compile. It still takes part in
    # the resolution.
    options = ["--python", sys.executable, "--no-install-package", "grpcio-tools"]
    uv(*arguments, *options, cwd=project, env=environment)


@pytest.fixture
def constraints(tmp_path):
    (tmp_path / "constraints.txt").write_text("\n".join(BOUNDS))
    return tmp_path / "constraints.txt"


def add_with_uv(project, requirement, constraints):
    with (project / "pyproject.toml").open("a") as file:
        file.write(documented("troubleshooting.md", r"override-dependencies = \[.*?]"))
    uv_in(project, "add", requirement)


def add_with_pip(project, requirement, constraints):
    pip = [sys.executable, "-m", "pip", "--python", project / ".venv", "install", "--quiet", "--no-compile"]
    for wanted in (requirement, documented("troubleshooting.md", r"pip install '(protobuf.*?)'")):
        subprocess.run([*pip, "--constraint", constraints, wanted], check=True)


@pytest.mark.parametrize("add", [add_with_uv, pytest.param(add_with_pip, marks=pytest.mark.soak)])
def test_dev_server_works_in_a_langgraph_project(add, wheel, constraints, tmp_path):
    (tmp_path / "pyproject.toml").write_text(PROJECT.format(bounds=json.dumps(BOUNDS)))
    uv_in(tmp_path, "sync")
    before = langgraph_versions(tmp_path)

    add(tmp_path, f"{wheel}[dev-server,langgraph]", constraints)

    assert langgraph_versions(tmp_path) == before
    for program in (["protobuf_6.py"], ["smoke.py", "dev-server", "http"]):
        run_program(tmp_path / ".venv/bin/python", tmp_path / SITE, tmp_path, program, f"sqlite:{program[0]}.db")


@pytest.mark.soak
@pytest.mark.parametrize(
    ("extra", "companions", "needs_override"),
    [
        ("agent-framework", "agent-framework", True),
        ("agent-framework", "agent-framework-devui agent-framework-foundry agent-framework-openai", False),
        ("agentchat", "autogen-ext[mcp,openai]", False),
        ("langgraph", "deepagents langchain langchain-anthropic langchain-openai", False),
        ("langgraph", "langgraph-api langgraph-cli[inmem]", True),
        ("pydantic-ai", "logfire pydantic-ai", False),
    ],
)
def test_companions_keep_their_versions(*, extra, companions, needs_override, wheel, constraints, tmp_path):
    """They have lower bounds, as after ``uv add``. Otherwise, uv may go back to a release without requirements."""
    names = {Requirement(one).name for one in companions.split()}
    overrides = tmp_path / "overrides.txt"
    overrides.write_text(documented("troubleshooting.md", r"echo '(.*)' > overrides.txt"))

    def resolved(requirements, *options):
        command = ["pip", "compile", "-", "--python", sys.executable, "--constraint", constraints, *options]
        pins = uv(*command, input="\n".join(requirements), stdout=subprocess.PIPE, text=True).stdout
        versions = dict(re.findall(r"^(\S+)==(\S+)", pins, re.MULTILINE))
        return {name: versions[name] for name in names}

    ours = f"zmqagents[{extra},a2a,dev-server,postgresql,prometheus,redis] @ {wheel.as_uri()}"
    options = ["--override", overrides] if needs_override else []
    alone = resolved(companions.split())
    bounds = [f"{name}>={version}" for name, version in alone.items()]
    assert resolved([*companions.split(), *bounds, ours], *options) == alone
