"""Each deliberate fault in the core is detected."""

from __future__ import annotations

import pytest

from tests.simulation.mutants import MUTANTS, Mutant, hunt
from tests.support.effort import soak

SEEDS = range(30)
"""Each mutant is hunted in these, until one run notices it; test_soak.py proves that the core itself passes."""


@pytest.mark.parametrize("mutant", [MUTANTS[0], *soak(*MUTANTS[1:])], ids=str)
def test_mutant_is_caught(mutant: Mutant) -> None:
    assert hunt(mutant.name, SEEDS) is not None, f"none of {len(SEEDS)} seeds notices that {mutant.name}"


def test_mutants_leave_the_core_unchanged() -> None:
    before = [getattr(mutant.owner, mutant.function) for mutant in MUTANTS]
    hunt(MUTANTS[0].name, range(1))
    assert [getattr(mutant.owner, mutant.function) for mutant in MUTANTS] == before
