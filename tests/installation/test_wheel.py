"""The built wheel, on the oldest Python with the lowest declared versions, and on the newest with the highest."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.cache import ROOT, cached, cached_packages, declared_requirements, uv
from tests.integration.clusters import new_name
from tests.integration.forwarders import clean_environment
from tests.requirements import require_tool
from tests.timeouts import DEADLINE_S
from zmqagents.keys import make_key

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]  # the first run installs Pythons

EXTRAS = ("agentchat", "dashboard", "dev-server", "http", "mcp", "otel", "postgresql", "prometheus", "redis", "uvloop")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    source = tmp_path_factory.mktemp("source")
    shutil.copytree(ROOT / "zmqagents", source / "zmqagents", ignore=shutil.ignore_patterns("__pycache__", ".*"))
    for name in ("setup.cfg", "pyproject.toml", "LICENSE", "README.md"):
        shutil.copy(ROOT / name, source)
    uv("build", "--wheel", "--no-build-isolation", "--python", sys.executable, source)
    [built] = source.glob("dist/*.whl")
    return built


def python_with(version, resolution, extras):
    """An interpreter with the dependencies. Extras raise some versions; without any, each is exactly its bound."""
    requirements = declared_requirements(extras, python_version=version)
    if resolution == "lowest-direct" and not extras:
        requirements = [line.replace(">=", "==") for line in requirements]
    return environment_with(version, resolution, requirements)


def environment_with(version, resolution, requirements, overrides=()):
    """An interpreter with these packages. ``overrides`` replace what any package requires of the same name."""

    def install_python(folder):
        create = [require_tool("micromamba"), "create", "--yes", "--override-channels", "--channel=conda-forge"]
        subprocess.run([*create, "--prefix", folder, f"python={version}"], check=True)

    def install_packages(folder, constraints):
        uv("venv", "--allow-existing", "--python", base / "bin/python", folder)
        options = ["--only-binary=:all:", "--resolution", resolution, "--constraint", constraints]
        if overrides:
            (folder / "overrides.txt").write_text("\n".join(overrides))
            options += ["--override", folder / "overrides.txt"]
        uv("pip", "install", "--python", folder, *options, *requirements)

    base = cached(f"python-{version}", install_python)
    inputs = [*requirements, *overrides]
    return cached_packages(f"packages-{version}-{resolution}", inputs, install_packages) / "bin/python"


def test_wheel_carries_every_module_and_data_file(wheel):
    source = wheel.parents[1]
    expected = {path.relative_to(source).as_posix() for path in (source / "zmqagents").rglob("*") if path.is_file()}
    assert {"zmqagents/py.typed", "zmqagents/protocol/SPEC.md"} <= expected
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.parametrize(
    ("version", "resolution", "extras", "server"),
    [
        pytest.param("3.10", "lowest-direct", (), None, id="lowest"),
        pytest.param("3.10", "lowest-direct", (*EXTRAS, "grpc"), "redis_server", id="lowest extras"),
        pytest.param(
            "3.10", "lowest-direct", ("langgraph", "pydantic-ai"), None, id="lowest frameworks", marks=pytest.mark.soak
        ),
        pytest.param("3.14", "highest", (), None, id="newest"),
        # AutoGen pins a grpcio that has no wheel for Python 3.14.
        pytest.param(
            "3.14", "highest", (*EXTRAS, "agent-framework"), "redis_server", id="newest extras", marks=pytest.mark.soak
        ),
        pytest.param(
            "3.11",
            "lowest-direct",
            ("agent-framework", "postgresql"),
            "postgresql_server",
            id="lowest agent-framework and postgresql",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_installed_wheel_works(*, version, resolution, extras, server, wheel, tmp_path, request):
    state = request.getfixturevalue(server).fresh_url() if server else "sqlite:state.db"
    run_installed(python_with(version, resolution, extras), wheel, tmp_path, ["smoke.py", *extras], state)


def test_documented_override_of_protobuf_works_beside_current_langgraph_api(wheel, tmp_path):
    [override] = re.findall(r"echo '(.*)' > overrides.txt", (ROOT / "docs/troubleshooting.md").read_text())
    requirements = [*declared_requirements(["langgraph"], python_version="3.11"), "langgraph-api>=0.16"]
    python = environment_with("3.11", "highest", requirements, [override])
    run_installed(python, wheel, tmp_path, ["protobuf_6.py"], "sqlite:state.db")


def run_installed(python, wheel, tmp_path, arguments, state):
    """Run a program of this folder on the installed wheel. It must end by printing where it has imported that from."""
    site = tmp_path / "site"
    uv("pip", "install", "--python", python, "--no-deps", "--no-cache", "--target", site, wheel)
    environment = clean_environment() | {
        "PATH": str(site / "bin"),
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
