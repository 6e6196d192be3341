"""Invariants that must hold in every run, kept apart from the fault injection."""

from __future__ import annotations

from tests.simulation.invariants.base import BrokenInvariantError, Invariant, Run, is_keyed
from tests.simulation.invariants.calls import CalledBack, Executed, HandlersEnd, NoFailure, OneOutcome
from tests.simulation.invariants.events import EventOrder, NoEventLost
from tests.simulation.invariants.membership import Converged, DeathKnown, NoResurrection, NothingIllegal
from tests.simulation.invariants.memory import BoundedQueues, BoundedTables
from tests.simulation.invariants.persistence import (
    AnsweredIsKept,
    AppliedOnce,
    EventsKept,
    NothingForgotten,
    NothingOutdated,
    OneWriter,
    TasksEnd,
)
from tests.simulation.invariants.placement import SingleHome, StateKept

__all__ = ["ALWAYS", "KEPT", "BrokenInvariantError", "Invariant", "Run", "is_keyed"]

ALWAYS: tuple[type[Invariant], ...] = (
    Executed,
    OneOutcome,
    CalledBack,
    HandlersEnd,
    NoFailure,
    EventOrder,
    NoEventLost,
    NoResurrection,
    DeathKnown,
    NothingIllegal,
    Converged,
    SingleHome,
    StateKept,
    BoundedTables,
    BoundedQueues,
)
"""Every one of them, for agents that live in memory."""

KEPT: tuple[type[Invariant], ...] = (
    *(kind for kind in ALWAYS if kind not in {Executed, EventOrder, NoEventLost, StateKept}),
    OneWriter,
    NothingForgotten,
    AppliedOnce,
    AnsweredIsKept,
    NothingOutdated,
    EventsKept,
    TasksEnd,
)
"""The same with a state store: the stored state counts, as a handler may run again from the last commit."""
