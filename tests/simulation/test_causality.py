"""Cascades of events under random faults; the invariants are in invariants/causality.py."""

from __future__ import annotations

import pytest

from tests.simulation.campaign import explain
from tests.simulation.faults import faults_named
from tests.simulation.world import Scenario, World


@pytest.mark.slow
@pytest.mark.parametrize("faults", ["gentle", "moves", "lives", "all"])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 30), marks=pytest.mark.soak)], ids=str)
def test_cascades_keep_their_order_and_are_awaited(faults, seeds):
    for seed in seeds:
        world = World(Scenario(seed=seed, faults=faults_named(f"{faults},cascades")))
        report = world.run()
        assert report.violation is None, explain(report)
        assert any(event.ancestors for event in world.cascades.values())
