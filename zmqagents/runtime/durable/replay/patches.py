"""Implements ``patched(name)``, which tells a job whether to take the new or the old code path of a changed handler.

The decision is stored as a journal entry of the kind "note". Unlike a step, a note is not replayed in order, and a
replay may skip it without a warning.

The note is persisted with the journal's next write, which ``patched`` doesn't await. This is safe because the decision
depends only on the journal: after a crash before that write, a replay decides the same. Awaiting the write would make
the handler's asyncio tasks run in a different order in the deciding attempt than in its replays.
"""

from __future__ import annotations

from msgspec.structs import replace

from zmqagents.runtime.durable.core.entries import Entry
from zmqagents.runtime.durable.replay.steps import StepRunner


def decide_patch(steps: StepRunner, name: str) -> bool:
    """Return the result of ``patched(name)``: True for the handler's new code path, False for the old one.

    A job takes the old path if an earlier attempt has already got past this point. The decision is stored for later
    replays. Raises RuntimeError inside a step.
    """
    if not steps.is_outermost(steps.current_scope()):
        raise RuntimeError(
            f"patched({name!r}) is inside a step, a tool or a graph's node, which a replay skips: call it between steps"
        )
    journal = steps.journal
    path = ((f"the patch {name!r}", 0),)
    if (stored := journal.entries.find("note", path)) is not None:
        return stored.is_patched
    is_patched = not any(_is_ahead(steps, entry) for entry in journal.entries.within(()))
    if steps.control.is_recording:  # else a suspension is running a ``finally`` block that the job has yet to reach
        journal.append(Entry("note", path, journal.now_ms(), is_patched=is_patched))
    return is_patched


def _is_ahead(steps: StepRunner, entry: Entry) -> bool:
    """Return whether the entry shows that an earlier attempt got past the handler's current position."""
    delivered = steps.control.order.seen
    if not delivered < entry.index < steps.journal.loaded_count:
        return False
    if entry.kind == "job":  # a child's end is stored again under a later index, so check when it was submitted
        was_submitted_later = not entry.seen or entry.seen[0] >= delivered
        return was_submitted_later and entry.name not in steps.reached_children
    was_cut_off = entry.kind == "step" and not entry.outcome
    is_bookkeeping = entry.kind in ("note", "cancel") and not entry.is_operation
    if was_cut_off or is_bookkeeping or entry.is_set_aside:
        return False
    # An entry that this attempt has asked for precedes the call, or belongs to a concurrent task.
    outermost = entry if len(entry.path) == 1 else replace(entry, kind="step", path=entry.path[:1])
    return not steps.control.identities.is_claimed(outermost)
