"""The files and commands of the README and the tutorial work exactly as printed.

Each page is one shell session. It runs in namespaces of its own, so the printed ports and cluster names are private,
and all its processes end with it.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.effort import soak
from tests.support.requirements import require_network_namespaces, require_tool
from tests.support.sampling import with_kill_points
from tests.support.timeouts import DEADLINE_S

ROOT = Path(__file__).parents[3]
SESSION_S = 4 * DEADLINE_S
INSTALLATION_S = 10 * DEADLINE_S

FILE = re.compile(r"`(\w+\.py)`:\n\n```python\n(.*?)^```", flags=re.DOTALL | re.MULTILINE)
DEV = "zmqagents dev app:setup\n"
# A reader leaves that command running in its terminal, and opens the page.
DEV_IN_ANOTHER_TERMINAL = f"""\
{DEV.strip()} & dev=$!
curl -fs --retry 60 --retry-delay 1 --retry-all-errors localhost:8000/ | grep -i '<html'
"""
CHAT_AND_STOP_DEV = """\
curl -fs -X PUT localhost:8000/conversations/support/bob/turns/1 \\
  -H 'Content-Type: application/json' -d '{"text": "Please refund order 17."}'
curl -fs localhost:8000/conversations/support/bob/turns/1/events | grep 'Refund order'
kill $dev
wait $dev
"""
SAY_HELLO = """\
turn=localhost:8000/conversations/support/ann/turns/1
curl -X PUT $turn -H 'Content-Type: application/json' -d '{"text": "Hello"}'
curl $turn/events
"""

pytestmark = [pytest.mark.integration, pytest.mark.slow]


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, flags=re.DOTALL | re.MULTILINE)


def run_shell(script: str, folder: Path, environment: dict[str, str], *, isolated: bool = True) -> str:
    """Return the script's output. Every one of its commands must succeed."""
    command = ["bash", "-ec", script]
    if isolated:
        namespaces = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        command = [*namespaces, "bash", "-ec", f"ip link set lo up\n{script}"]
    timeout_s = SESSION_S if isolated else INSTALLATION_S
    ran = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=timeout_s, check=False
    )
    sys.stderr.write(ran.stdout + ran.stderr)
    assert ran.returncode == 0
    return ran.stdout


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """That of a new user, who has set nothing for zmqagents or a model."""
    require_network_namespaces()
    require_tool("curl")
    ours = ("ZMQAGENTS_", "BROKER_URL", "INSTANCE_ID", "PYTHONPATH", "PYTEST_")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    return inherited | {
        "XDG_STATE_HOME": str(tmp_path / "state"),
        "PYDANTIC_AI_NO_VERSION_CHECK": "1",
        "no_proxy": "localhost,127.0.0.1",
    }


def preinstalled(environment: dict[str, str]) -> dict[str, str]:
    """Put the tests' own environment in the place of the one that the page installs."""
    return environment | {"PATH": f"{Path(sys.executable).parent}:{environment['PATH']}", "PYTHONPATH": str(ROOT)}


def write_files(text: str, folder: Path) -> None:
    for name, code in FILE.findall(text):
        (folder / name).write_text(code)


@pytest.mark.timeout(SESSION_S + INSTALLATION_S)
@pytest.mark.parametrize("installation", ["preinstalled", *soak("as printed")])
def test_tutorial_refunds_once_after_a_kill(installation: str, tmp_path: Path, environment: dict[str, str]) -> None:
    text = (ROOT / "docs/tutorial.md").read_text()
    install, *commands = blocks(text, "sh")
    folder = tmp_path / "teashop"
    if installation == "preinstalled":
        folder.mkdir()
        environment = preinstalled(environment) | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # the page installs none
    else:
        shutil.copytree(ROOT, tmp_path / "zmqagents", ignore=shutil.ignore_patterns(".*", "__pycache__", "build"))
        run_shell(install, tmp_path, environment, isolated=False)  # pip needs the network
        commands.insert(0, ". .venv/bin/activate\n")
    write_files(text, folder)
    # Only the last run of the test may take a sample: the first has to find the second payment.
    [test] = folder.glob("test_*.py")
    (tmp_path / test.name).write_text(with_kill_points(test.read_text()))
    commands.insert(-1, f"cp ../{test.name} .\n")
    commands[commands.index(DEV)] = DEV_IN_ANOTHER_TERMINAL + CHAT_AND_STOP_DEV

    printed = run_shell("".join(commands).replace("  # fails", " 2>&1 && exit 1"), folder, environment)

    assert "Warning" not in printed
    for promised in blocks(text, "text"):
        assert promised.strip() in printed
    assert len(list(folder.glob("refund-17-*.txt"))) == 1


@pytest.mark.timeout(SESSION_S + DEADLINE_S)
def test_readme_gets_an_answer_from_the_dev_server(tmp_path: Path, environment: dict[str, str]) -> None:
    text = (ROOT / "README.md").read_text()
    write_files(text, tmp_path)
    assert blocks(text, "sh")[-1] == DEV

    printed = run_shell(DEV_IN_ANOTHER_TERMINAL + SAY_HELLO, tmp_path, preinstalled(environment))

    assert "event: done" in printed
    assert '"state":"succeeded"' in printed


def test_readme_quotes_the_crash_report_of_the_tutorial() -> None:
    _diagram, report = blocks((ROOT / "README.md").read_text(), "text")
    assert report in blocks((ROOT / "docs/tutorial.md").read_text(), "text")
