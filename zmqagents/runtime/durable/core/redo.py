"""Decides what a job loses when it is redone from one of its steps, as by ``retry(from_step=)``.

The *cut* is that step, everything inside it, and whatever began after the handler had received its outcome. Concurrent
work that was already under way can't depend on the outcome, so it stays. The rest of the journal is left as a crash
just before the step's end could have left it, which every replay can continue.

A redo repeats effects on purpose. It asks for ``force=True`` only where it would do more than run some steps again.

A plain ``retry()`` cuts the journal where the job's first wait ended. Nobody has chosen that place, so the retry asks
for ``force=True`` if there are finished steps on both sides of it, or if it would keep a step that may have
compensated for the failure.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from zmqagents._text import abridged, closest_first
from zmqagents.errors import JobError
from zmqagents.runtime.durable.core.entries import Entry, FromStep, label_of, seen_by, unused_failures
from zmqagents.runtime.durable.core.message import DurableMessage

MAX_NAMED = 3  # steps of each kind, in a refusal


class Cut(NamedTuple):
    """A job's journal, divided for a redo."""

    remaining: list[Entry]
    """The entries that remain, as they must be stored."""
    discarded: list[Entry]
    repeated: list[Entry]
    """The discarded entries, and the failures among the others that a failed attempt has reset."""
    risks: list[str]
    """The reasons why the redo needs ``force=True``; empty if it doesn't."""


class RetryCut(NamedTuple):
    """The finished work that a plain retry discards."""

    discarded: list[Entry]
    risk: str
    """Why the retry needs ``force=True``; empty if it doesn't."""

    def check(self, job: DurableMessage) -> None:
        """Raise JobError if the retry needs ``force``."""
        if self.risk:
            raise JobError(f"{job.label} needs force=True (--force) to be retried: {self.risk}")


def cut_for_retry(job: DurableMessage, entries: Sequence[Entry], *, is_batch: bool) -> RetryCut:
    """Divide a job's finished work for a plain retry.

    ``is_batch`` says that the job has raised an exception group. The steps after a failure are then other items'.
    """
    cut_index = job.entries if job.first_outcome is None else job.first_outcome
    finished = finished_work(entries)
    kept = [entry for entry in finished if entry.index < cut_index]
    discarded = [entry for entry in finished if entry.index >= cut_index]
    if kept and discarded:
        risk = (
            f"it would keep {_some_of(kept)}, but discard {_some_of(discarded)}. Use resume to continue a failed job"
            " with all its steps, or from_step (--from-step) to choose where it restarts"
        )
        return RetryCut(discarded, risk)
    if is_batch or _is_turn(job, entries):  # a turn's model goes on after a tool's failure
        return RetryCut(discarded, "")
    return RetryCut(discarded, _compensation_among(job, entries, kept))


def _compensation_among(job: DurableMessage, entries: Sequence[Entry], kept: Sequence[Entry]) -> str:
    """Describe a kept step, such as a refund, that has followed a failure which the retry discards; else return ""."""
    for failure in entries:
        is_discarded = failure.outcome == "failed" and failure.reset_at and not failure.effect
        if not is_discarded or len(failure.path) > 1 or failure.index in job.rerun:
            continue
        for sequel in kept:
            if sequel.index < failure.reset_at and sequel.follows(failure):
                return (
                    f"{label_of(failure)} would run again, but {label_of(sequel)} has followed its failure, and may"
                    " have compensated for it. Submit a new job, or use from_step (--from-step) to restart it earlier"
                )
    return ""


def _is_turn(job: DurableMessage, entries: Sequence[Entry]) -> bool:
    return job.type_name.endswith("ConversationTurn") or any(entry.role == "turn" for entry in entries)


def finished_work(entries: Sequence[Entry]) -> list[Entry]:
    """Select the steps, recorded calls, submits and signals that have had their effect, except those of a clean-up."""
    cancelled_at = min((entry.index for entry in entries if entry.kind == "cancel"), default=math.inf)
    return [
        entry
        for entry in entries
        if entry.kind == "step" or entry.is_operation or (entry.effect == "call" and not entry.reset_at)
        if not entry.is_set_aside
        if entry.outcome == "done" or entry.is_final or entry.has_result
        if max(entry.seen[:1], default=-1) < cancelled_at  # only another cancellation repeats the clean-up
    ]


def _some_of(entries: Sequence[Entry]) -> str:
    labels = ", ".join(abridged(label_of(entry), 100) for entry in entries[:MAX_NAMED])
    return labels if len(entries) <= MAX_NAMED else f"{labels} and {len(entries) - MAX_NAMED:,} more"


def cut_at(job: DurableMessage, entries: Sequence[Entry], start: FromStep, *, has_state: bool) -> Cut:
    """Divide the journal of a finished job at the step ``start``.

    ``has_state`` says whether the job's agent has a stored state. Raises JobError if the job has no such step, or is a
    conversation's turn.
    """
    if _is_turn(job, entries):
        raise JobError(
            f"{job.label} is a conversation's turn, which can't be redone from a step: send the message again with"
            f" replaces={job.id!r}"
        )
    cancelled_at = min((entry.index for entry in entries if entry.kind == "cancel"), default=job.entries)
    step = _step_of(job, [entry for entry in entries if seen_by(entry) < cancelled_at], start)
    # If the step has failed before, its first outcome counts. Later items of a loop have taken their numbers since.
    first_end = step.index if step.outcome not in ("", "retrying") else job.entries
    cut_index = min(first_end if step.replaces is None else step.replaces, cancelled_at)
    later = [entry for entry in entries if entry.kind == "cancel" or seen_by(entry) >= cut_index]
    indexes = {entry.index for entry in (step, *later, *(inner for inner in entries if _is_inside(inner, step)))}
    # A decision of ``patched`` doesn't record what it has followed, and is stored again when it gains ``replaces``. It
    # must stay if a remaining step began after it, or the job could take the other branch too.
    latest_ms = max(
        (entry.started_ms for entry in entries if entry.kind == "step" and entry.index not in indexes), default=0
    )
    indexes -= {
        entry.index for entry in later if entry.kind == "note" and not entry.seen and entry.started_ms <= latest_ms
    }
    discarded = [entry for entry in entries if entry.index in indexes]
    remaining = [_reinstated(entry, step) for entry in entries if entry.index not in indexes]
    repeated = [*discarded, *(entry for entry in remaining if entry.reset_at)]
    if step.is_shared:  # a replay must know that concurrent tasks use the name, or one could take another's result
        identity = {name: getattr(step, name) for name in ("seen", "arguments", "closure", "digest", "origin", "index")}
        remaining.append(Entry("step", step.path, step.started_ms, is_shared=True, **identity))
    return Cut(remaining, discarded, repeated, list(_risks_of(job, entries, repeated, has_state=has_state)))


def _step_of(job: DurableMessage, entries: Sequence[Entry], start: FromStep) -> Entry:
    """Find the outermost step ``start``. Its name may also carry its number, as in the timeline's "search#2"."""
    steps = [entry for entry in entries if entry.kind == "step" and len(entry.path) == 1]
    by_name = {entry.name: entry for entry in steps}
    wanted = start.name if start.number == 1 else f"{start.name}#{start.number}"
    if wanted not in by_name:
        known = closest_first(wanted, frozenset(by_name)) or "none"
        raise JobError(f"{job.label} has no outermost step {abridged(wanted, 100)!r} to redo; it has {known}")
    return next((entry for entry in steps if entry.path == ((start.name, start.number - 1),)), by_name[wanted])


def _is_inside(entry: Entry, step: Entry) -> bool:
    """Return whether the outermost ``step`` has made the entry."""
    if entry.kind != "job":
        return entry.submitted_in == step.path or (len(entry.path) > 1 and entry.path[:1] == step.path)
    # A step without a role is not named by its children, so the time has to tell.
    return entry.submitted_in == step.path if step.role else step.started_ms <= entry.started_ms <= step.ended_ms


def _reinstated(entry: Entry, step: Entry) -> Entry:
    """Undo the reset of a failure that has led to ``step``. Otherwise the job might not get to that step again."""
    has_led_to_step = len(entry.path) == 1 and entry.index <= seen_by(step)
    return replace(entry, reset_at=0) if entry.reset_at and has_led_to_step else entry


def _risks_of(
    job: DurableMessage, entries: Sequence[Entry], repeated: Sequence[Entry], *, has_state: bool
) -> Iterator[str]:
    """Describe what could go wrong if the ``repeated`` entries run again, with one example of each kind."""
    if job.state == "succeeded":
        yield "it has succeeded, and its result may have been used"
    if job.state == "cancelled":
        yield "it was cancelled, and its clean-up may have undone the steps that remain"
    done = [entry for entry in repeated if entry.kind == "step" and entry.outcome == "done"]
    if committed := next((entry for entry in done if entry.role == "commit"), None):
        yield f"{label_of(committed)} has changed the agent's state, and would change it again"
    if has_state and (unmarked := next((entry for entry in done if not entry.role), None)):
        yield f"the journal doesn't say whether {label_of(unmarked)} has changed the agent's state"
    if child := next((entry for entry in repeated if entry.kind == "job"), None):
        yield (
            f"its child {label_of(child)} remains: a submit with its job_id returns its old result, and any other"
            " starts a second job"
        )
    outcomes = (replace(entry, reset_at=0, is_used=False) for entry in repeated if entry.kind in ("step", "result"))
    failures = [entry for entry in outcomes if entry.is_failure]
    effects = [entry for entry in entries if entry.is_effect]
    unused = {entry.index for entry in unused_failures([*failures, *effects])}
    if failure := next((entry for entry in failures if entry.index not in unused), None):
        sequel = next(entry for entry in effects if entry.follows(failure))
        yield f"{label_of(sequel)} has followed the failure of {label_of(failure)}, and may have compensated for it"
