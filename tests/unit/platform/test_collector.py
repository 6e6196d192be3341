"""A busy process skips the full collections that would find little, and no others."""

import gc
import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(gc.get_threshold()[2] == 0, reason="an incremental collector is left alone")


def outcome_of(scenario):
    command = [sys.executable, "-m", "tests.unit.platform.collecting", scenario]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True)
    assert not done.stderr  # where an exception in a callback of the collector goes
    return json.loads(done.stdout)


def test_load_that_grows_and_turns_over_without_garbage_causes_no_full_collection():
    assert outcome_of("untuned")["full"] > 2
    assert outcome_of("acyclic")["full"] == 0


def test_cyclic_garbage_stays_below_the_live_load():
    assert outcome_of("cycles")["garbage"] < 1


def test_few_cycles_that_hold_much_memory_are_collected():
    assert outcome_of("large cycles")["garbage"] < 2


def test_threshold_that_the_application_sets_later_is_all_that_changes():
    assert outcome_of("configured")["set"] == [900, 10, 10]
