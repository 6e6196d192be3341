"""tools/check-member passes both libraries, and names the rule that a faulty member breaks."""

import re
import shlex
import sys

import pytest

from tests.dotnet.programs import built, shared
from tests.support import effort
from tests.support.clusters import new_name
from tests.support.forwarders import MODULE
from tests.support.processes import ROOT
from tests.support.single_file import BUILD_S
from tests.support.timeouts import DEADLINE_S
from tools.check_member_program.main import main

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(BUILD_S + 5 * DEADLINE_S)]

PROGRAM = ROOT / "tools" / "check_member_program"
WITH_A_BUG = """
import runpy
from zmqagents.protocol.agents.duplicates import DuplicateFilter
from zmqagents.protocol.link.fragments import Reassembler
{bug}
runpy.run_path({probe!r}, run_name="__main__")
"""


@pytest.fixture
def check(capsys):
    def run(command, *options):
        status = main(["--cluster", new_name(), "--timeout", str(DEADLINE_S), *options, "--", *command])
        return status, capsys.readouterr().out

    return run


@pytest.fixture(params=["python", "csharp"])
def member(request, tmp_path_factory):
    if request.param == "python":
        return [sys.executable, str(PROGRAM / "probe.py")]
    return built(PROGRAM / "csharp" / "Probe.csproj", shared(tmp_path_factory))


@pytest.fixture(params=["direct", "built forwarder", *effort.soak("package's forwarder")])
def route(request):
    if request.param == "direct":
        return []
    command = [str(request.getfixturevalue("single_file"))] if request.param == "built forwarder" else MODULE
    return ["--forwarder", shlex.join(command), "--seed", "100"]


def test_library_passes_with_a_key(check, member, route):
    status, output = check(member, *route, "--key", "--walks", str(effort.examples(32)))
    assert status == 0, output
    for kind in ("responses", "finished events", "calls from the member", "events from the member", "resets"):
        assert kind in output


@pytest.mark.parametrize(
    ("bug", "verdict"),
    [
        ("DuplicateFilter.is_copy = lambda *_: False", r"8.5: event m\d+ was handled \d times"),
        ("Reassembler.holds = lambda *_: False", "5.1: one publisher's events were handled in the order"),
    ],
    ids=["repeats events", "lets small events overtake"],
)
def test_planted_bug_is_reported_with_its_section_exchange_and_seed(check, bug, verdict):
    source = WITH_A_BUG.format(bug=bug, probe=str(PROGRAM / "probe.py"))
    status, output = check([sys.executable, "-c", source], "--walks", "300")
    assert status == 1
    assert re.search(rf"FAILED: SPEC.md section {verdict}.*\n.* --seed \d+ --walks 1\n$", output), output
    assert re.search(r"-- publish\(size=\d+\).* EVENT\(topic_type='t'.* EVENT_DONE\(", output, re.DOTALL)


def test_member_that_exits_is_reported_with_its_output_and_has_none_of_the_users_settings(check, monkeypatch):
    monkeypatch.setenv("ZMQAGENTS_INSTANCE_ID", "the user's")
    status, output = check(["sh", "-c", 'echo "id=$ZMQAGENTS_INSTANCE_ID, on $ZMQAGENTS_LISTEN"; exit 3'])
    assert status == 1
    assert "id=, on loopback" in output
    assert "FAILED: the member has exited with status 3" in output


def test_member_that_never_dials_fails_after_the_timeout(check):
    status, output = check(["sleep", "600"], "--timeout", "0.1")
    assert status == 1
    assert "section 6.5: nothing has arrived" in output
