"""Seeds and saved plans break no rule, and the simulation deserves that trust."""

import os
import random
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace

from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.oracle import Waiver
from tests.simulation.cluster.plan import (
    BURST_MOVES,
    FAULTS,
    FIRST_ORDERED_SEED,
    POLICIES,
    SAGA_MOVES,
    SAVED,
    STORIES,
    TURN_MOVES,
    WORKFLOWS,
    Plan,
    plan_of,
)
from tests.simulation.cluster.runner import ROOT, Simulator
from tests.support.effort import soak
from tests.support.sampling import reduced

FIXED_SEEDS = (*range(19), 20, 21, 22, 26, 27, 28, 31, 41, 48, 49, 52, 58, 62, 87, 90, 102, 1003, 1033, 1077)
"""Together they have every story, move, policy and fault."""
SAMPLED_SEEDS = (4, 5, 6, 9, 11, 13, 14, 15, 16, 17, 20, 26, 27, 31, 41, 48, 49, 62, 87, 90, 102, 1003, 1033, 1077)
"""So do these, and none of them can be spared."""
FRESH_SEEDS = 20  # in each test of ``--all``; a hundred can outlast its timeout while other tests share the cores


@pytest.mark.slow
@pytest.mark.parametrize("seed", reduced(FIXED_SEEDS, to=SAMPLED_SEEDS))
def test_seed(simulator, seed):
    assert simulator.run(plan_of(seed)).violations == {}, f"see tools/simulate --seed {seed} --trace"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST_ORDERED_SEED + 1, FIRST_ORDERED_SEED + 4))
def test_seed_with_ordered_node_ids(simulator, seed):
    assert plan_of(seed).settings.ordered_ids
    assert simulator.run(plan_of(seed)).violations == {}, f"see tools/simulate --seed {seed} --trace"


@pytest.mark.parametrize("_batch", soak(*range(50)))
def test_fresh_seeds(simulator, _batch):
    first = int.from_bytes(os.urandom(4), "big")
    reports = {seed: simulator.run(plan_of(seed)) for seed in range(first, first + FRESH_SEEDS)}
    assert {seed: report.violations for seed, report in reports.items() if report.violations} == {}


def with_failed_turns(seed):
    """Returns a seed's conversations and faults, with a failed turn before each of their moves."""
    plan, draw = plan_of(seed, stories=("turns",)), random.Random(seed)

    def with_failures(story):
        return tuple(one for move in story.moves for one in (draw.choice(["fail", "overflow"]), move))

    return replace(plan, stories=tuple(replace(story, moves=with_failures(story)) for story in plan.stories))


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 200))])
def test_failed_turns_are_kept_through_faults(simulator, seed):
    assert simulator.run(with_failed_turns(seed)).violations == {}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 200))])
def test_recorded_function_repeats_no_call_through_faults(simulator, seed):
    plan = plan_of(seed, stories=("textbook",))
    stories = tuple(replace(story, variant="research") for story in plan.stories)
    assert simulator.run(replace(plan, stories=stories)).violations == {}


@pytest.mark.parametrize("path", sorted(SAVED.glob("*.json")), ids=lambda path: path.stem)
def test_saved_plan(simulator, path):
    plan = Plan.load(path)
    assert plan.about, "say what the plan checks"
    assert simulator.run(plan).violations == {}, plan.about


@pytest.mark.parametrize("seeds", [FIXED_SEEDS, SAMPLED_SEEDS], ids=["all", "sampled"])
def test_fixed_seeds_have_every_story_and_fault(seeds):
    plans = [plan_of(seed) for seed in seeds]
    assert {story.kind for plan in plans for story in plan.stories} == set(STORIES)
    assert {story.variant for plan in plans for story in plan.stories} >= set().union(POLICIES, *WORKFLOWS.values())
    moves = {move for plan in plans for story in plan.stories for move in story.moves}
    assert moves == {*SAGA_MOVES, *TURN_MOVES, *BURST_MOVES}
    assert any(story.has_broken_host for plan in plans for story in plan.stories)
    assert {plan.settings.movable for plan in plans if plan.settings.keyed_slots == 1} == {False, True}
    assert {fault.kind for plan in plans for fault in plan.faults} == set(FAULTS)


@pytest.mark.slow
def test_run_is_the_same_in_another_interpreter(simulator):
    """Forks of one interpreter share their addresses, which would hide an order that depends on those."""
    plans = [plan_of(seed) for seed in range(reduced(3, to=2))]
    with Simulator() as other:
        fingerprints = [report.fingerprint for report in other.run_all(reversed(plans))]
    assert [report.fingerprint for report in simulator.run_all(plans)] == fingerprints[::-1]
    assert len(set(fingerprints)) == len(plans)


@pytest.mark.slow
@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught(simulator, name):
    for plan in MUTANTS[name].plans:
        if violations := simulator.run(plan, name).violations:
            break
    assert violations, "no plan notices it"
    assert MUTANTS[name].rule in ("", *violations)
    assert "the simulation crashes or spins" not in violations
    assert simulator.run(plan).violations == {}


@pytest.mark.parametrize("waiver", Waiver, ids=lambda waiver: waiver.name)
def test_waiver_quotes_the_manual(waiver):
    page, sentence = waiver.value
    assert sentence in " ".join((ROOT / "docs" / page).read_text().split())


@pytest.mark.slow
def test_run_after_an_interrupted_one_gets_its_own_report(simulator):
    plan = Plan(1, stories=())
    expected = simulator.run(plan)

    [child] = simulator._children
    timing_out = Mock(readline=Mock(side_effect=TimeoutError))
    with patch.object(child, "stdout", timing_out), pytest.raises(TimeoutError):
        simulator.run(Plan(2, stories=()))

    assert simulator.run(plan) == expected
