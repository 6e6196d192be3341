"""The invariants of ``events.py`` hold, and detect violations."""

from functools import partial
from unittest import mock

import pytest

from tests.effort import soak
from tests.simulation.events import PipelineRun, PoisonRun, SlowPipelineRun
from tests.simulation.jobs import FAULTS, PARTIAL_FAULTS, simulate
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.dispatch.inbox import Receipts


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 30))])
def test_items_have_one_effect_in_each_stage_under_all_faults(seed):
    assert simulate(seed, ("crash", "crash_all", *FAULTS[1:]), PipelineRun).violations == []


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 30))])
def test_slow_items_finish_after_partial_failures(seed):
    assert simulate(seed, ("crash", "stop", *PARTIAL_FAULTS), SlowPipelineRun).violations == []


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 4))])
def test_partitions_cause_no_dead_letters(seed):
    assert simulate(seed, ("cut",), PipelineRun).violations == []


@pytest.mark.parametrize("how", ["without a store", "plain", "durable", "outbox"])
@pytest.mark.parametrize("seed", [0, *soak(*range(1, 4))])
def test_poison_event_is_the_only_dead_letter(seed, how):
    run = simulate(seed, (), partial(PoisonRun, how=how))
    assert (run.violations, run.poisonings) == ([], 3)


def test_missing_outbox_is_noticed(monkeypatch):
    monkeypatch.setattr(StateManager, "attach", lambda *_: None)
    assert "the event of a committed handler is only in memory" in simulate(0, (), PipelineRun).violations


@pytest.mark.soak
def test_missing_receipts_are_noticed(monkeypatch):
    monkeypatch.setattr(Receipts, "find", mock.AsyncMock(return_value=set()))
    assert "an item has two effects" in simulate(0, ("kill", "lost_response"), PipelineRun).violations
