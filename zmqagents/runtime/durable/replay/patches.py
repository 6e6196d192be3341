"""Implements ``patched(name)``, which tells a job whether to take the new or the old code path of a changed handler.

The decision is stored as a journal entry of the kind "note". Unlike a step, a note is not replayed in order, and a
replay may skip it.

The note is persisted with the journal's next write, which ``patched`` doesn't await. This is safe because the decision
depends only on the journal: after a crash before that write, a replay decides the same. Awaiting the write would make
the handler's asyncio tasks run in a different order in the deciding attempt than in its replays.

Code without the call can't decide the same, though. So a note that names the steps it replaces is stored before the
next step runs, and ``Control`` blocks an attempt that would run one of them without having made the call.
"""

from __future__ import annotations

from collections.abc import Collection

from msgspec.structs import replace

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.steps import StepRunner


def decide_patch(steps: StepRunner, name: str, replaces: Collection[str]) -> bool:
    """Decide and store ``patched(name)``: False if an earlier attempt has run past this point, else True.

    Raises RuntimeError inside a step.
    """
    if not steps.is_outermost(steps.current_scope()):
        raise RuntimeError(
            f"patched({name!r}) is inside a step, a tool or a graph's node, which a replay skips: call it between steps"
        )
    journal = steps.journal
    path = ((f"the patch {name!r}", 0),)
    stored = journal.entries.find("note", path)
    note = stored or Entry("note", path, journal.now_ms(), is_patched=not _has_passed(steps))
    if steps.control.is_recording:  # else a suspension is running a ``finally`` block that the job has yet to reach
        steps.control.unasked_patches.pop(path, None)
        # A later deploy may add names to a stored decision. The new note then supersedes the stored one.
        added = sorted(set(replaces).difference(note.replaced_steps)) if note.is_patched else []
        if stored is None or added:
            note = replace(note, replaced_steps=(*note.replaced_steps, *added))
            journal.append(note)
        if added:
            steps.required_index = note.index
    return note.is_patched


def _has_passed(steps: StepRunner) -> bool:
    """Return whether an earlier attempt has run past the handler's current point."""
    position = _position_of(steps)
    return any(_is_ahead(steps, entry, position) for entry in steps.journal.entries.within(()))


def _position_of(steps: StepRunner) -> int:
    """Return the journal index up to which the handler has certainly passed every entry, or -1."""
    control = steps.control
    entries = list(steps.journal.entries.directly_in(()))
    # A failed attempt may have stored steps in an ``except`` block, which this attempt will never reach. If a step
    # caused the failure, its retry is stored after those steps. Otherwise nothing marks them as passed.
    has_failed_outside_steps = steps.journal.job.failures and not any(entry.is_rerun for entry in entries)
    if has_failed_outside_steps and control.unreached_wait() is None:
        return control.order.seen
    # A step that a deploy has added is stored last, although it precedes older entries in the code. So a step's own
    # index proves nothing. That of a wait or a retried step does, and so does that of a skipped step with a successor.
    ended = (entry for entry in entries if entry.has_ended and entry.kind not in ("job", "note"))
    delivered = [entry for entry in ended if entry.index <= control.order.seen and control.identities.is_claimed(entry)]
    possibly_added = {entry.index for entry in delivered if entry.kind == "step" and entry.seen and not entry.is_rerun}
    passed = {index for entry in delivered for index in (entry.index, *entry.seen)}
    return max(passed - possibly_added, default=-1)


def _is_ahead(steps: StepRunner, entry: Entry, position: int) -> bool:
    """Return whether an earlier attempt stored ``entry`` from code beyond the handler's ``position``."""
    if not position < entry.index < steps.journal.loaded_count:
        return False
    if entry.kind == "job":  # a child's end is stored again under a later index, so check when it was submitted
        # Not ``position``, which would count the children of replayed steps, whose submits are never reached.
        was_submitted_later = not entry.seen or entry.seen[0] >= steps.control.order.seen
        return was_submitted_later and entry.name not in steps.reached_children
    if entry.effect:
        return not entry.reset_at and steps.root.unreached is not None and steps.root.unreached.lacks(entry)
    was_cut_off = entry.kind == "step" and not entry.outcome
    is_bookkeeping = entry.kind in ("note", "cancel") and not entry.is_operation
    if was_cut_off or is_bookkeeping or entry.is_set_aside:
        return False
    # An entry that this attempt has asked for precedes the call, or belongs to a concurrent task.
    outermost = entry if len(entry.path) == 1 else replace(entry, kind="step", path=entry.path[:1])
    return not steps.control.identities.is_claimed(outermost)
