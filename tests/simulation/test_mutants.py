"""Each deliberate fault in the core is detected."""

from __future__ import annotations

import pytest

from tests.simulation.mutants import MUTANTS, Mutant, hunt

SEEDS = range(30)
"""Each mutant is hunted in these, until one run notices it; test_soak.py proves that the core itself passes."""


@pytest.mark.slow
@pytest.mark.parametrize("mutant", MUTANTS, ids=str)
def test_mutant_is_caught(mutant: Mutant) -> None:
    seeds = sorted(SEEDS, key=lambda seed: seed != mutant.seed)
    assert hunt(mutant.name, seeds) is not None, f"none of {len(SEEDS)} seeds notices that {mutant.name}"


def test_mutants_leave_the_core_unchanged() -> None:
    before = [getattr(mutant.owner, mutant.function) for mutant in MUTANTS]
    hunt(MUTANTS[0].name, range(1))
    assert [getattr(mutant.owner, mutant.function) for mutant in MUTANTS] == before
