"""A waiver needs a fault that explains the behaviour, and none excuses a hang."""

import logging

import pytest

from tests.simulation.cluster.incidents import Harm, Incidents, StepRun
from tests.simulation.cluster.kernel import Kernel, Machine, Process
from tests.simulation.cluster.oracle import HANGS, Oracle, Waiver
from zmqagents.errors import JobNotFoundError


@pytest.mark.parametrize(
    ("harm", "at_s", "for_s", "waiver"),
    [
        (Harm.KILLED, 32, 0, Waiver.CUT_OFF),
        (Harm.KILLED, 35, 0, None),
        (Harm.FROZEN, 31, 12, Waiver.TAKEN_FOR_LOST),
        (Harm.FROZEN, 31, 0.3, None),
        (Harm.FROZEN, 0, 12, None),
        (Harm.BLOCKED, 31, 12, None),
        (Harm.NO_STORE, 31, 8, Waiver.WITHDRAWN),
        (Harm.NO_STORE, 31, 2, None),
        (Harm.STOPPED, 31, 1, Waiver.DRAIN_ENDED),
        (Harm.STOPPED, 31, 10, None),
    ],
)
def test_only_a_fault_that_reaches_a_step_excuses_its_repeat(harm, at_s, for_s, waiver):
    kernel = Kernel(0)
    victim, bystander = (Process(kernel, name, Machine(name, "", 1)) for name in "ab")
    incidents = Incidents(kernel)
    kernel.now_s = at_s
    incidents.add(harm, victim, for_s)
    assert incidents.why_step_repeats(StepRun(victim, 30, 32)) is waiver
    assert incidents.why_step_repeats(StepRun(bystander, 30, 32)) is None


def test_lost_writes_excuse_a_lost_effect_but_no_hang():
    oracle = Oracle(Kernel(0))
    oracle.has_lost_writes = True
    for rule in ("effect is lost", *HANGS):
        oracle.check(False, rule, "")
    assert tuple(oracle.violations) == HANGS


@pytest.mark.parametrize(
    ("has_lost_writes", "item_id", "count", "waiver"),
    [
        (True, "redone", 2, Waiver.NOT_REPAIRED),
        (True, "redone", 3, None),
        (True, "other", 2, None),
        (False, "redone", 2, None),
    ],
)
def test_lost_writes_excuse_one_effect_for_each_run_of_a_redone_job(has_lost_writes, item_id, count, waiver):
    oracle = Oracle(Kernel(0))
    oracle.has_lost_writes = has_lost_writes
    oracle.sent_by_redos["redone"] = 2
    assert oracle.why_effect_repeats(item_id, count) is waiver


@pytest.mark.parametrize("has_lost_writes", [False, True])
def test_only_lost_writes_excuse_a_handler_that_misses_a_job(has_lost_writes):
    oracle = Oracle(Kernel(0))
    oracle.has_lost_writes = has_lost_writes
    for error in (JobNotFoundError("gone"), KeyError()):
        oracle.emit(logging.makeLogRecord({"msg": "failed", "exc_info": (type(error), error, None)}))
    assert list(oracle.violations) == ["job is missing", "unhandled KeyError"][has_lost_writes:]
