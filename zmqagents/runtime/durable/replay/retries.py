"""Prepares a job's journal for the attempt after a failure, as far as its calls and children are concerned.

The last finished step or begun wait is the *anchor*. The calls, events and reminders before it stay recorded. A retry
makes the later ones again, and may submit other children after it, as with a fresh ``job_id``.

A call that followed the failure may have undone what the retry skips: an unlock in a ``finally`` block, or a refund.
The journal then gets an entry that no replay can reach, so that the retry stops before it acts.
"""

from __future__ import annotations

from zmqagents.runtime.durable.core.entries import UNDONE, Entry
from zmqagents.runtime.durable.replay.effects import Effects
from zmqagents.runtime.durable.replay.journal import Journal


def prepare_retry(journal: Journal, effects: Effects | None, error: BaseException, *, is_own_error: bool) -> None:
    """Reset the records that the next attempt must not replay. ``is_own_error`` says that no step or call raised it."""
    entries = list(journal.entries.within(()))
    anchor = max((entry.index for entry in entries if entry.is_anchor), default=-1)
    outermost = list(journal.entries.directly_in(()))
    repeated = [entry for entry in outermost if entry.effect and entry.index > anchor and not entry.reset_at]
    first_repeated = min((entry.index for entry in repeated), default=journal.length)
    # What has followed a failed call or submit may come only after new work now, as behind a semaphore.
    failed = [entry for entry in outermost if entry.kind == "note" and entry.outcome == "failed" and entry.reset_at]
    last_reset = max((entry.reset_at for entry in failed), default=0)
    first_failed = min((entry.index for entry in failed if entry.reset_at == last_reset), default=0)
    for entry in outermost:
        # A submit without an id, for example, can't be reached before the calls that have preceded it.
        is_free = entry.kind in ("job", "result") or (entry.index > first_repeated and not entry.effect)
        follows_failure = first_failed < entry.index < last_reset
        if ((is_free and entry.index > anchor) or follows_failure) and not entry.is_optional:
            entry.is_optional = True
            journal.amend(entry)
    if effects is None:
        journal.reset(repeated)
        return
    undoing, repeats_earlier_call = effects.undoing_call(error, anchor, is_own_error=is_own_error)
    effects.held.clear()
    journal.reset(repeated)
    skips_calls = any(entry.effect == "call" and entry.has_ended for entry in outermost)
    skips_steps = any(entry.kind == "step" and entry.outcome == "done" for entry in entries)
    # If an earlier call is made again, such as the lock, that is what the later one has undone.
    if undoing and (skips_calls or (skips_steps and not repeats_earlier_call)):
        journal.append(Entry("note", UNDONE, journal.now_ms(), seen=(-1,), compensation=undoing, is_sequential=True))


def settle_undone_calls(journal: Journal) -> None:
    """Apply an operator's decision about such a retry: "run" makes the recorded calls again, and "keep" skips them."""
    undone = journal.entries.find("note", UNDONE)
    if undone is None or undone.reset_at:
        return
    calls = (entry for entry in journal.entries.directly_in(()) if entry.effect == "call")
    journal.reset([undone, *(calls if journal.job.changed == "run" else ())])
