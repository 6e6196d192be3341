"""An agent and its caller observe the same on AutoGen's runtime, on one of ours, and on two.

The table has every caller, callee and act. A part has each caller with each callee, and each act; the rest are soaks.
"""

import itertools
import re
from pathlib import Path

import pytest

from tests.differential.location.differences import DIFFERENCES
from tests.differential.location.scene import ACTS, CALLEES, CALLERS, Scenario, observe
from tests.twins.clock import Runner, VirtualLoop

pytestmark = pytest.mark.integration

DOCS = Path(__file__).parents[3] / "docs"
SCENARIOS = [one for one in map(Scenario._make, itertools.product(CALLERS, CALLEES, ACTS)) if one.exists]


def is_in_part(scenario):
    if scenario.act == "answer":
        return scenario.callee == "core" or not scenario.caller.startswith(("submitted", "unhosted"))
    if scenario.act == "ask":
        return scenario.callee == "core" and scenario.caller.startswith("streamed")
    if scenario.act == "sleep":
        return scenario.caller == "job"
    return scenario.caller == "handler" or (scenario.caller, scenario.callee) == ("script", "core")


def table():
    marks = {True: pytest.mark.slow, False: [pytest.mark.slow, pytest.mark.soak]}
    return [pytest.param(scenario, id=str(scenario), marks=marks[is_in_part(scenario)]) for scenario in SCENARIOS]


def play(scenario, placement):
    with Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(observe(scenario, placement))


@pytest.mark.parametrize("scenario", table())
def test_scenario_is_observed_alike_in_every_placement(scenario):
    seen = {placement: play(scenario, placement) for placement in scenario.placements}
    for difference in DIFFERENCES:
        if difference.applies_to(scenario):
            found = {placement: seen[placement].pop(difference.observation) for placement in seen}
            assert found == {placement: difference.value_in(placement) for placement in seen}, difference.observation
    remote = seen.pop("two")
    assert remote["callee has run"]
    assert "result" in remote or "exception text" in remote, "the caller has not finished"
    for placement, observations in seen.items():
        assert observations == remote, placement


@pytest.mark.parametrize("difference", DIFFERENCES, ids=lambda difference: difference.observation)
def test_expected_difference_is_in_the_manual_and_is_observed(difference):
    without_links = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", (DOCS / difference.page).read_text(encoding="utf-8"))
    assert difference.sentence in " ".join(without_links.split())
    assert any(value != difference.values[0] for value in difference.values)
    assert any(difference.applies_to(scenario) for scenario in filter(is_in_part, SCENARIOS))
