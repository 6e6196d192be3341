"""The invariants of ``jobs.py`` hold, and detect violations."""

import pytest

from tests.effort import soak
from tests.simulation.jobs import BacklogRun, ConversationRun, StepRun, simulate
from zmqagents.runtime.durable.execution.attempt import Attempt


@pytest.mark.parametrize("seed", [0, 1, *soak(*range(2, 40))])
def test_jobs_have_one_effect_under_all_faults(seed):
    assert simulate(seed).violations == []


@pytest.mark.parametrize("seed", [0, *soak(*range(1, 10))])
def test_poison_job_is_the_only_dead_letter(seed):
    run = simulate(seed, faults=())
    assert (run.violations, run.poisonings) == ([], 3)
    assert [job.id for job in run.jobs.values() if job.dead] == ["job-0"]


@pytest.mark.parametrize("seed", [1, 4, 5, *soak(0, 2, 3, *range(6, 40))])
def test_backlog_runs_in_order_through_kills_and_restarts(seed):
    assert simulate(seed, ("kill", "stop", "stop"), BacklogRun).violations == []


@pytest.mark.parametrize("seed", [0, 1, *soak(*range(2, 40))])
def test_steps_and_signals_are_replayed_under_all_faults(seed):
    assert simulate(seed, make_run=StepRun).violations == []


@pytest.mark.parametrize("seed", [0, 9, *soak(*range(1, 9), *range(10, 40))])
def test_conversation_takes_each_turn_once_and_in_order(seed):
    faults = ("kill", "stop", "store_down", "lost_response")  # a partition may reorder jobs
    assert simulate(seed, faults, ConversationRun).violations == []


@pytest.mark.parametrize("seed", [10, 14, *soak(*range(15, 60))])
def test_backlog_runs_in_order_although_the_store_loses_responses(seed):
    assert simulate(seed, ("kill", "stop", "lost_response"), BacklogRun).violations == []


def test_step_that_is_not_stored_is_noticed(monkeypatch):
    monkeypatch.setattr("tests.simulation.jobs.step", lambda _, function, *arguments: function(*arguments))
    assert "first of job-0 changed in a replay" in simulate(0, (), StepRun).violations


def test_missing_rollback_is_noticed(monkeypatch):
    monkeypatch.setattr(Attempt, "_roll_back", lambda _, activation: activation)
    assert "effects differ from outcomes" in simulate(0, faults=()).violations
