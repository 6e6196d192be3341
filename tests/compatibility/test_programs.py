"""Programs written for the previous release work with this code, unless they use what it removes on purpose."""

import lzma
import re
from pathlib import Path

import pytest

from tests.compatibility.interface import MODULES, is_available
from tests.compatibility.releases import PREVIOUS, RELEASES, checkout, run_python
from tests.support.processes import ROOT
from tests.support.timeouts import DEADLINE_S

pytestmark = pytest.mark.integration

RELEASED = Path(__file__).with_name("interface.txt.xz")
"""What interface.py has printed on the previous release, with all extras."""

REMOVED = (
    r"zmqagents dashboard (--host|--port|requires at most 1[34])",
    r"zmqagents\.(Figures|ZmqAgentRuntime\.figures|drop_in\.GrpcWorkerAgentRuntime\.figures)",
    r"zmqagents\.forwarder\.Forwarder\.(on_stray|on_turned_away)",
    r"zmqagents\.(agentchat|agent_framework)\.host .* per_agent=",
    r"zmqagents\.conversations\.TurnContext .* (store_step|reported)=",
    r"zmqagents\.(\w+\.)?UnsupportedError( requires| takes| defaults to needs_release|\.needs_release)",
    r"zmqagents\.Stats\.(shares_with|store_exposed_to)",
    r"zmqagents\.(config\.)?RuntimeConfig( defaults to | takes |\.)strict_replay",
    r"zmqagents\.(\w+\.)+(cancel|dismiss) defaults to keep=False",
    r"zmqagents\.conversations\.host defaults to (keep_failed|max_history|stream)=",
    r"zmqagents\.\w+\.\w*Adapter\.why_cannot_keep",
    # Internals that these packages have exported.
    r"zmqagents\.conversations\.TurnContext\.tool_listeners",
    r"zmqagents\.agentchat\.(Chat|ChatControl|ChatTurn|ChatTurnAnswer|ChatTurnPart|Seat|control)\b",
    r"zmqagents\.agent_framework\.(Asked|Framework(Agent|Answer|Session|Turn|Update)|StreamedAgent)\b",
    r"zmqagents\.agent_framework\.(agent_type|as_stream)\b",
)
"""Patterns for the beginnings of the facts that no longer hold. The changelog has the upgrade step for each."""


def test_every_module_of_the_api_page_is_compared():
    listed = re.findall(r"^\| `(zmqagents[\w.]*)` \|", (ROOT / "docs/api.md").read_text(), re.MULTILINE)
    assert sorted(listed) == MODULES


def test_names_arguments_settings_variables_flags_and_routes_remain():
    missing_modules = tuple(f"{module}." for module in MODULES if not is_available(module))
    released = lzma.decompress(RELEASED.read_bytes()).decode().splitlines()
    today = set(run_python(ROOT, "-m", "tests.compatibility.interface").splitlines())
    lost = [fact for fact in released if fact not in today and not fact.startswith(missing_modules)]
    unexpected = [fact for fact in lost if not any(re.match(pattern, fact) for pattern in REMOVED)]
    assert not unexpected, "\n".join(unexpected)
    if not missing_modules:
        assert [pattern for pattern in REMOVED if not any(re.match(pattern, fact) for fact in lost)] == []


@pytest.mark.timeout(12 * DEADLINE_S)  # it runs dozens of tests, one after the other
@pytest.mark.parametrize("selection", ["subscriber", pytest.param("not subscriber", marks=pytest.mark.soak)])
def test_examples_of_the_previous_release_pass_its_tests_unedited(tmp_path, selection):
    checkout(RELEASES[PREVIOUS], tmp_path, ["examples", "tests", "tools", "pyproject.toml"])
    (tmp_path / "zmqagents").symlink_to(ROOT / "zmqagents")  # an editable install is shadowed by their state folder
    (tmp_path / "tests/integration/conftest.py").unlink()  # imports internals, for fixtures that these tests don't use
    support = tmp_path / "tests/support/clusters.py"  # calls an internal function, to silence a log record
    support.write_text(re.sub(r".*_warn_of_local_users.*", "", support.read_text()))
    tests = ["tests/integration/examples/test_examples.py", "examples/testing"]
    assert " passed" in run_python(tmp_path, "-m", "pytest", "-q", "-k", selection, *tests, timeout_s=10 * DEADLINE_S)
