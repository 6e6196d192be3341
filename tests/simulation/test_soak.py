"""The invariants hold in hundreds of random runs. A failing seed prints its replay command.

Each deliberate fault in the core shows within 30 seeds (test_mutants.py); `tools/simulate` runs thousands.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from tests.simulation.application import STUCK, Handler
from tests.simulation.campaign import explain
from tests.simulation.faults import ALL, PROFILES, Fault, faults_named, name_of
from tests.simulation.invariants import ALWAYS, KEPT
from tests.simulation.world import Report, Scenario, World, run_seed
from tests.support.effort import examples, soak
from tests.support.timeouts import DEADLINE_S
from zmqagents.runtime.context import RunningHandler

ROOT = Path(__file__).resolve().parents[2]
CHUNK = 25
LEAST_OF_EACH = 10
"""How often each fault has to happen in CHUNK runs: else they prove little about it."""


@cache
def runs(profile: str, first: int, count: int) -> list[Report]:
    """The reports of so many seeds of a profile."""
    return [run_seed(Scenario(seed=seed, faults=PROFILES[profile])) for seed in range(first, first + count)]


def check_runs(profile: str, first: int, count: int = CHUNK) -> None:
    """Fail with the first run that broke a promise."""
    failures = [explain(report) for report in runs(profile, first, count) if report.violation is not None]
    assert not failures, f"{len(failures)} of {count} runs\n\n" + failures[0]


def check_hash_seed(profile: str) -> None:
    """Nothing may depend on the order in which a set happens to be iterated: another process has the same runs."""
    seeds = examples(10)
    ours = os.environ.get("PYTHONHASHSEED")
    fingerprints = subprocess.run(
        [
            sys.executable,
            "tools/simulate",
            "--faults",
            profile,
            "--seeds",
            f"0-{seeds - 1}",
            "--fingerprints",
            "--jobs",
            "1",
        ],
        cwd=ROOT,
        env=os.environ | {"PYTHONHASHSEED": "2" if ours == "1" else "1"},
        capture_output=True,
        text=True,
        timeout=4 * DEADLINE_S,
        check=True,
    ).stdout
    told = [
        f"seed {run.scenario.seed} has the fingerprint {run.fingerprint}" for run in runs(profile, 0, CHUNK)[:seeds]
    ]
    assert fingerprints.splitlines()[: len(told)] == told


@pytest.mark.slow
@pytest.mark.parametrize("first", [0, *soak(*range(CHUNK, 150, CHUNK))])
def test_invariants_hold_under_all_faults(first: int) -> None:
    check_runs("all", first)


@pytest.mark.slow
def test_every_fault_and_every_call_outcome_occurs() -> None:
    caused: Counter[str] = Counter()
    outcomes: Counter[str] = Counter()
    for report in runs("all", 0, CHUNK):
        caused += report.faults
        outcomes += report.outcomes
    assert {kind.value for kind in ALL if caused[kind.value] < LEAST_OF_EACH} == set()
    assert outcomes.keys() >= {"reply", "deadline", "peer_lost", "given up", "caller died"}
    assert sum(report.moved for report in runs("all", 0, CHUNK)) > LEAST_OF_EACH, (
        "agents went from one process to another"
    )


@pytest.mark.soak
def test_fault_happens_only_where_it_is_switched_on() -> None:
    for kind in Fault:
        report = run_seed(Scenario(seed=1, seconds=2.0, faults=frozenset({kind})))
        assert report.faults.keys() <= {kind.value}
        assert report.violation is None, explain(report)


def test_same_seed_gives_the_same_run() -> None:
    one, again, other = (run_seed(Scenario(seed=seed, seconds=3.0)) for seed in (7, 7, 8))
    assert one == again
    assert one.fingerprint != other.fingerprint


@pytest.mark.slow
def test_same_seed_gives_the_same_run_whatever_the_hash_seed() -> None:
    check_hash_seed("all")


def test_idle_network_sends_no_envelopes() -> None:
    world = World(Scenario(seed=3, faults=PROFILES["gentle"]))
    assert world.run().violation is None
    world.network.run(130.0)  # the PINGs that time a slow path become ever rarer
    envelopes = world.network.envelopes
    world.network.run(120.0)
    assert world.network.envelopes - envelopes < 60


def test_violated_invariant_is_reported_with_its_replay_command() -> None:
    world = World(Scenario(seed=5, nodes=3, seconds=1.0, faults=faults_named("loss,dup")))
    process = world.everybody[0]
    waits = RunningHandler(process.node.agents.chains, "worker/0", None)
    process.running[b"", 0] = Handler(b"", 0, "worker/0", "", STUCK, 0.0, waits)  # which never ends
    report = world.run()
    text = explain(report)
    assert text.startswith("seed 5 breaks the invariant 'handlers end': p0.0 still handles")
    assert text.endswith("replay with: tools/simulate --nodes 3 --seconds 1 --faults loss,dup --seed 5 --trace")
    assert len(text.splitlines()) > 20, "the last events are shown"


def test_exception_in_the_core_is_reported_with_its_location(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zmqagents.protocol.link.link.Link._deliver", lambda *_: 1 / 0)
    report = run_seed(Scenario(seed=0))
    assert report.violation is not None
    assert report.violation[0] == "raises nothing"
    assert "ZeroDivisionError: division by zero (test_soak.py:" in report.violation[1]


def test_names_of_faults_mean_what_they_say() -> None:
    assert faults_named("loss,blip") == {Fault.LOSS, Fault.BLIP}
    assert faults_named("gentle,cut") == PROFILES["gentle"] | {Fault.CUT}
    assert name_of(faults_named("all")) == "all"
    assert name_of(faults_named("blip,loss")) == "loss,blip"
    with pytest.raises(ValueError, match="'thunder'"):
        faults_named("thunder")


def test_invariants_have_unique_names() -> None:
    every = {*ALWAYS, *KEPT}
    assert len({invariant.name for invariant in every}) == len(every)
