"""The pure rules beside the table of a job's life, which ``tests/property/test_job_life_cycle.py`` drives."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
from msgspec.structs import replace

import zmqagents
from zmqagents.runtime.durable.core.endings import AttemptEnd, HandlerEnd, Interruption, end_of
from zmqagents.runtime.durable.core.entries import Entry, reset_by
from zmqagents.runtime.durable.core.matching import Match, MatchKind, NameUse
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.core.transitions import ResetRule

RUNNING = DurableMessage(Kind.JOB, "shop/1", "order", "Order", 1_000, 1, state="running")
CLEANING_UP = replace(RUNNING, cleanup="running")
RAISED, CANCELLED = HandlerEnd(has_returned=False), HandlerEnd(has_returned=False, was_cancelled=True)
PHASE_FIELDS = {"state", "dead", "cleanup", "waits", "blocked", "is_closing"}


@pytest.mark.parametrize(
    ("job", "end", "verdict"),
    [
        (RUNNING, HandlerEnd(has_returned=True, is_cut_off=True), AttemptEnd.RETURNED),
        (RUNNING, RAISED, AttemptEnd.FAILED),
        (RUNNING, CANCELLED, AttemptEnd.FAILED),
        (RUNNING, replace(RAISED, is_leaving=True), AttemptEnd.INTERRUPTED),
        (RUNNING, replace(RAISED, interruption=Interruption.STOP), AttemptEnd.INTERRUPTED),
        (RUNNING, replace(CANCELLED, interruption=Interruption.CANCEL, is_cut_off=True), AttemptEnd.CANCELLED),
        (RUNNING, replace(CANCELLED, interruption=Interruption.TIMEOUT, is_cut_off=True), AttemptEnd.TIMED_OUT),
        (CLEANING_UP, HandlerEnd(has_returned=True), AttemptEnd.CLEANED_UP),
        (CLEANING_UP, CANCELLED, AttemptEnd.CLEANED_UP),
        (CLEANING_UP, RAISED, AttemptEnd.FAILED),
        (CLEANING_UP, replace(CANCELLED, is_cut_off=True), AttemptEnd.INTERRUPTED),
        (CLEANING_UP, replace(CANCELLED, interruption=Interruption.TIMEOUT), AttemptEnd.TIMED_OUT),
    ],
)
def test_end_of_a_handler_has_its_verdict(job, end, verdict):
    assert end_of(job, end) is verdict


def stored(*digests):
    return {count: Entry("step", (("pay", count),), 0, digest=digest) for count, digest in enumerate(digests)}


@pytest.mark.parametrize(
    ("entries", "claimed", "match"),
    [
        (stored(), 0, Match(MatchKind.NEW, 0)),
        (stored(b"a"), 1, Match(MatchKind.NEW, 1)),
        (stored(b"a", b"a"), 1, Match(MatchKind.STORED, 1)),
        (stored(b"b", b"a"), 0, Match(MatchKind.STORED, 1)),
        (stored(b"b", b"c"), 0, Match(MatchKind.AMBIGUOUS, 0)),
    ],
)
def test_step_is_matched_by_its_arguments(entries, claimed, match):
    assert NameUse(claimed).match_arguments(entries, b"a") == match


def test_attempt_releases_the_failure_that_it_raised_and_those_that_nothing_followed():
    acted_on = Entry("step", (("charge", 0),), 0, outcome="failed", index=0, seen=(-1,))
    fallback = Entry("step", (("invoice", 0),), 0, outcome="done", index=1, seen=(0,))
    ignored = Entry("step", (("mail", 0),), 0, outcome="failed", index=2, seen=(1,))
    raised = Entry("step", (("ship", 0),), 0, outcome="failed", index=3, seen=(2,))
    entries = [acted_on, fallback, ignored, raised]
    assert reset_by(ResetRule.RAISED, [raised], entries) == [raised]
    assert {one.index for one in reset_by(ResetRule.UNUSED, [raised], entries)} == {2, 3}


def test_only_the_core_writes_the_fields_of_a_phase():
    package = Path(zmqagents.__file__).parent
    writes = [
        f"{path.relative_to(package)}:{call.lineno}"
        for path in package.rglob("*.py")
        if "durable.core.message" in (source := path.read_text(encoding="utf-8")) and path.parent.name != "core"
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call) and ast.unparse(call.func) in ("replace", "DurableMessage")
        if PHASE_FIELDS & {keyword.arg for keyword in call.keywords}
    ]
    assert writes == []
