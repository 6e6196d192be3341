"""``tools/simulate`` for whole clusters."""

import re
import subprocess

import pytest

from tests.simulation.cluster.plan import Plan
from tests.simulation.cluster.runner import ROOT
from tests.support.processes import FORKED

pytestmark = pytest.mark.slow

FOCUS = ("--stories", "jobs", "--inject", "kill")
MUTANT = ("--mutant", "outcome_follows_state")


def simulate(*arguments):
    command = [FORKED, ROOT / "tools/simulate", "--jobs", "1", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)


def test_clean_seeds_give_one_line():
    ran = simulate("--seeds", "0-1", *FOCUS)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert re.fullmatch(r"2 runs, .*: none failed\n", ran.stdout)


def test_failure_says_how_to_repeat_its_run():
    ran = simulate("--seeds", "0-1", *FOCUS, *MUTANT)
    assert ran.returncode == 1
    assert f"see one with --seed 0 {' '.join(FOCUS + MUTANT)} --trace" in ran.stdout.splitlines()[-1]


def test_failing_seed_shrinks_to_a_plan_whose_trace_shows_the_violation(tmp_path):
    shrunk = simulate("--seed", "0", "--shrink", *FOCUS, *MUTANT)
    path = tmp_path / "plan.json"
    path.write_text(shrunk.stdout)
    plan = Plan.load(path)
    assert (shrunk.returncode, len(plan.stories), plan.faults) == (1, 1, ())

    shown = simulate("--plan", path, "--trace", *MUTANT)
    assert shown.returncode == 1
    assert "VIOLATION state differs from outcome" in shown.stdout
    assert "1 FAILED" in shown.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        (["--inject", "thunder"], "thunder: choose from kill, "),
        (["--mutant", "gremlin"], "invalid choice: 'gremlin'"),
        (["--compare", "no-such-commit"], "no-such-commit is no commit"),
        (["--plan", "setup.cfg"], "setup.cfg is no plan"),
        (["--stories", "jobs", "--nodes", "3"], "select the protocol alone"),
    ],
)
def test_invalid_arguments_are_refused(arguments, says):
    ran = simulate(*arguments)
    assert ran.returncode == 2
    assert says in ran.stderr
