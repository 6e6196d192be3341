"""The built wheel, with the lowest declared versions of its dependencies, and with the highest."""

import zipfile

import pytest

from tests.installation.environments import environment_with, run_installed
from tests.support.cache import declared_requirements

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]  # the first run installs packages

EXTRAS = (
    "agentchat", "dashboard", "dev-server", "grpc", "http", "mcp", "otel", "postgresql", "prometheus", "redis",
    "sealed", "uvloop",
)  # fmt: skip


def python_with(resolution, extras):
    """An interpreter with the dependencies. Extras raise some versions; without any, each is exactly its bound."""
    requirements = declared_requirements(extras)
    if resolution == "lowest-direct" and not extras:
        requirements = [line.replace(">=", "==") for line in requirements]
    return environment_with(resolution, requirements)


def test_wheel_carries_every_module_and_data_file(wheel):
    source = wheel.parents[1]
    expected = {path.relative_to(source).as_posix() for path in (source / "zmqagents").rglob("*") if path.is_file()}
    assert {"zmqagents/py.typed", "zmqagents/protocol/SPEC.md"} <= expected
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


@pytest.mark.parametrize(
    ("resolution", "extras", "server"),
    [
        pytest.param("lowest-direct", (), None, id="lowest"),
        pytest.param("lowest-direct", EXTRAS, "redis_server", id="lowest extras"),
        pytest.param(
            "lowest-direct", ("langgraph", "pydantic-ai"), None, id="lowest frameworks", marks=pytest.mark.soak
        ),
        pytest.param("lowest-direct", ("openai-agents",), None, id="lowest openai", marks=pytest.mark.soak),
        pytest.param("highest", (), None, id="newest"),
        pytest.param(
            "highest", (*EXTRAS, "agent-framework"), "redis_server", id="newest extras", marks=pytest.mark.soak
        ),
        pytest.param(
            "lowest-direct",
            ("agent-framework", "postgresql"),
            "postgresql_server",
            id="lowest agent-framework and postgresql",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_installed_wheel_works(*, resolution, extras, server, wheel, tmp_path, request):
    state = request.getfixturevalue(server).fresh_url() if server else "sqlite:state.db"
    run_installed(python_with(resolution, extras), wheel, tmp_path, ["smoke.py", *extras], state)
