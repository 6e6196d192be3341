"""``doctor`` with the lowest and newest release of each framework, and with refactorings that the next may bring."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.installation.test_wheel import python_with
from tests.support.cache import ROOT
from tests.support.clusters import new_name
from tests.support.refactorings import REFACTORINGS, refactor
from tests.support.timeouts import DEADLINE_S

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.timeout(900)]

EXTRAS = ("agent-framework", "agentchat", "langgraph", "openai-agents", "pydantic-ai")

HARMLESS = {
    "_arun_one gets a keyword",
    "_find_handler gets a keyword",
    "bridged_calls becomes positional",
    "custom_args becomes positional",
}
"""The refactorings that the adapters are built to survive. ``doctor`` must fail for each of the others."""


def run(command, path):
    environment = {"PYTHONPATH": str(path)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=6 * DEADLINE_S, check=False)


def doctor(python, path, *options):
    """The finding on the only framework that it tests."""
    alone = ["--cluster", new_name(), "--discovery", "none", "--wait", "0"]
    done = run([python, "-m", "zmqagents", "doctor", *alone, "--json", *options], path)
    assert done.stdout, done.stderr
    [finding] = [one for one in json.loads(done.stdout)["findings"] if one["check"] in EXTRAS]
    return finding


@pytest.mark.parametrize("resolution", ["lowest-direct", "highest"])
@pytest.mark.parametrize("extra", EXTRAS)
def test_doctor_passes_with_only_the_extra_installed(extra, resolution):
    finding = doctor(python_with(resolution, [extra]), ROOT)
    assert (finding["check"], finding["status"]) == (extra, "ok"), finding


@pytest.mark.parametrize(("framework", "name"), [(one, name) for one in REFACTORINGS for name in REFACTORINGS[one]])
def test_refactoring_is_harmless_or_caught_and_spares_unhosted_agents(framework, name, tmp_path):
    pytest.importorskip(framework)
    refactor(framework, name, tmp_path)
    unhosted = run([sys.executable, Path(__file__).with_name("unhosted.py"), framework], tmp_path)
    finding = doctor(sys.executable, tmp_path, "--frameworks", framework.replace("_", "-"))
    sys.stdout.write(f"{name}: {unhosted.stdout or finding['seen']}\n")  # shown by pytest -rP
    assert unhosted.returncode == 0, unhosted.stderr
    assert finding["status"] == ("ok" if name in HARMLESS else "fail"), finding
