"""State machines that count what they achieve. Most promises also hold if nothing is ever delivered."""

from __future__ import annotations

import sys
from collections import Counter

import pytest
from hypothesis import Phase, seed, settings
from hypothesis.stateful import RuleBasedStateMachine, run_state_machine_as_test

from tests.support import effort


class Machine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.seen = Counter()
        """What the walk has delivered or caused, by name."""

    def finish(self):
        """End all faults, and check what must hold in the end."""

    def teardown(self):
        if sys.exc_info()[0] is None:  # else a step has failed, or Hypothesis has abandoned the walk
            self.finish()


def walk(make, *, examples, steps, salt="", shrinks=True):
    """Run random walks of the machines from ``make``, and return what they have seen, for ``assert_seen``.

    ``examples`` is their number with ``--all``. Otherwise they are fewer, and depend only on ``salt``.
    """
    seen = Counter()

    def counted():
        machine = make()
        machine.seen = seen
        return machine

    skipped = {Phase.explain}  # it would trace every line
    if not shrinks:
        skipped.add(Phase.shrink)
    options = settings(
        max_examples=effort.examples(examples),
        stateful_step_count=steps,
        phases=set(settings().phases) - skipped,
        report_multiple_bugs=False,
        database=None,  # it would take all machines for one
    )
    run_state_machine_as_test(counted if effort.thorough else seed(salt)(counted), settings=options)
    return seen


def assert_seen(seen, names):
    missing = [name for name in names if not seen[name]]
    assert not missing, f"the test is vacuous: it has seen no {missing}, only {dict(+seen)}"


def assert_caught(mutant, make, *, steps):
    """Plant a bug of ``mutants.py``, and walk until a promise is broken."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(mutant.owner, mutant.function, mutant.wrap(getattr(mutant.owner, mutant.function)))
        with pytest.raises(AssertionError):
            walk(make, examples=1_000, steps=steps, shrinks=False)
