"""The entries of a job's journal, and the rules for which failed steps run again.

A replay raises a step's stored exception again, so that the handler takes the same branch. A failed attempt may
*release* (undo) that failure, and the step then runs again. A failure that the job has acted on is released only if its
exception ended the attempt.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from zmqagents.errors import JobError
from zmqagents.runtime.durable.core.message import NEVER_MS, DurableMessage, JobWarning
from zmqagents.runtime.durable.core.transitions import Releasing
from zmqagents.runtime.durable.store.schema import split_key

MAX_STEPS = 50_000  # steps, waits and children of one job; and again as many operations

EntryKind: TypeAlias = Literal["step", "signal", "sleep", "job", "result", "cancel", "note"]
Ending: TypeAlias = Literal["", "done", "timeout", "abandoned", "failed", "retrying"]
Path: TypeAlias = tuple[tuple[str, int], ...]
"""The identity of a journal entry: one (name, count) pair for each nesting level, outermost step first.

The count is the number of earlier uses of the name at that level. A child job's name is its key.
"""
Round: TypeAlias = tuple[EntryKind, str, int]
"""A reference to the journal entry that began an asyncio task or a loop iteration.

It holds the entry's kind, its name, and the number of earlier uses of that name.
"""


class CallRound(Struct, frozen=True, array_like=True, gc=False):
    """The retry state of one agent call, made by a step that has not succeeded yet."""

    number: int = 0
    """A counter that is mixed into the call's message id, and raised when a retry needs a fresh response."""
    sent_ms: int = 0
    """When the call was first sent with its current id, if the callee may have applied it; otherwise 0."""


class Entry(Struct, omit_defaults=True, gc=False):
    """One item of a job's journal: a step, a wait, a child job, another job's result, a cancellation or a note.

    A note holds a framework adapter's data, a ``patched`` decision, or an operation (see ``replay/operations.py``).
    """

    kind: EntryKind
    path: Path
    started_ms: int
    ended_ms: int = 0
    outcome: Ending = ""
    """How the step or wait ended: empty while unfinished, and "abandoned" if the handler cancelled it."""
    deadline_ms: int = NEVER_MS
    """The deadline of a wait, or the time of a retrying step's next try."""
    signal: int | None = None
    """For a wait that a signal has ended, that signal's index in the job's list of received signals."""
    epoch: int = 0
    """The time of the job's latest manual ``retry()`` when this entry was written; 0 if there had been none.

    If the job's ``planned_ms`` differs, the job has been retried since.
    """
    index: int = 0
    """The entry's position in the journal."""
    seen: tuple[int, ...] = ()
    """The journal indexes of the latest outcomes that the job's code had received when this entry began.

    There is one index for the handler's top level and one for each enclosing step; -1 means no outcome yet.
    """
    tries: int = 0
    """The number of failed tries so far, for a step with a retry policy."""
    released: int = 0
    """Nonzero if this outcome was undone so that the step runs again. The value is the journal's length then."""
    is_final: bool = False
    """Whether the step failed because its result can't be stored. Only an operator can make it run again."""
    has_result: bool = False
    """Whether the entry holds a result although the step was cancelled.

    This happens if the handler cancels the step just after its function has returned. A retry uses that result instead
    of calling the function again.
    """
    replaces: int | None = None
    """For a step that has run again, the journal index of its first outcome that was undone."""
    round: Round | None = None
    """The loop iteration that the entry belongs to, tracked once a step has failed; see ``replay/rounds.py``."""
    origin: Round | None = None
    """The first entry made by the same asyncio task, by which a replay recognizes the task.

    None for that first entry itself, and in the task that runs the handler or the enclosing step.
    """
    compensation: str = ""
    """For a failed step, the label of an inner step that reacted to the failure, such as a refund."""
    calls: dict[str, CallRound] | None = None
    has_stale_calls: bool = False
    """Whether running the step again would get outdated responses to its agent calls.

    A persisted agent answers a repeated call with its stored response, which is wrong for a step that polls, for
    example. See ``replay/scopes.py``.
    """
    changed: str = ""
    """The comma-separated keys of the agent's state that the step changed without committing them."""
    site: tuple[str, int] | None = None
    """The file and line of the application that requested the entry, recorded only with ``always_replay``."""
    token: str = ""
    """The id generated for a submitted job or a signal to which the handler gave none."""
    is_patched: bool = False
    """For an entry that records a ``patched(name)`` call, its result: True if the job takes the new code path."""
    is_in_except: bool = False
    """For a job submission or a sent signal, whether the handler made it while handling an exception."""
    is_set_aside: bool = False
    """Whether a replay matches this job submission or sent signal by its message only, not by call order.

    This is set when a later attempt sends a different message at the same position. If an equal message follows, the
    entry is copied to the new position, and the original's ``arguments`` are cleared.
    """
    is_accepted: bool = False
    """For a child job, whether its submission has succeeded."""
    has_failed: bool = False
    """For a child job, whether the handler has seen it end without success."""
    arguments: bytes = b""
    """The digest of a step's arguments or an operation's message; see ``replay/digests.py``."""
    closure: bytes = b""
    """A hash of the step's arguments plus the values that its function captures from outside the job.

    A replay uses it to tell apart concurrent steps with the same name. It is empty unless the step is concurrent and
    captures such values.
    """
    digest: bytes = b""
    """The digest of a concurrent step's arguments in the format of release 0.4.0."""
    is_shared: bool = False
    """Whether several asyncio tasks use this entry's name, so that a replay matches by arguments, not call order."""
    is_ordered: bool = True
    """Whether the handler must receive this outcome in journal order, relative to other steps and waits.

    ``replay/order.py`` explains that order, and the remaining fields of this class.
    """
    is_sequential: bool = False
    batch: int | None = None
    elapsed_ms: int = 0
    overtakes: bool = False
    outlasts_timeout: bool = False

    @property
    def is_wait(self) -> bool:
        """Whether the entry is a wait for a signal, or a sleep."""
        return self.kind in ("signal", "sleep")

    @property
    def has_output(self) -> bool:
        """Whether the entry's stored body holds a result or an exception."""
        is_result = self.outcome == "done" and self.kind in ("step", "result")
        return is_result or self.has_result or self.outcome == "failed"

    @property
    def is_operation(self) -> bool:
        """Whether the entry records a job submission or a signal for which the runtime generated the id."""
        return bool(self.token)

    @property
    def fingerprint(self) -> bytes:
        """The hash of the step's inputs by which a replay tells it from concurrent steps; empty if none is stored."""
        return self.closure or self.arguments or self.digest

    @property
    def has_ended(self) -> bool:
        """Whether the entry has an outcome that a replay must reproduce."""
        return self.outcome not in ("", "retrying") and not self.released

    @property
    def is_failure(self) -> bool:
        """Whether the step or wait failed or was cancelled by the handler, and no retry has undone that yet."""
        return self.outcome in ("failed", "abandoned") and not self.released

    @property
    def is_effect(self) -> bool:
        """Whether the entry is a successful step or a child job, either of which may have acted on the world."""
        return self.kind == "job" or (self.kind == "step" and self.outcome == "done")

    @property
    def is_rerun(self) -> bool:
        """Whether an outcome of this step was undone, so that the step will run again or already has."""
        return self.released > 0 or self.replaces is not None

    @property
    def name(self) -> str:
        """The entry's name after those of its enclosing steps: ``plan/model#2`` is the second "model" in "plan"."""
        return "/".join([f"{name}#{count + 1}" if count else name for name, count in self.path])

    def follows(self, failure: Entry) -> bool:
        """Return whether this is a successful step or a child job that began after the code had seen ``failure``."""
        level = len(failure.path) - 1
        is_beside = self.path[:level] == failure.path[:level] and self.path[: level + 1] != failure.path
        return self.is_effect and is_beside and level < len(self.seen) and self.seen[level] >= failure.index


Names: TypeAlias = dict[tuple[EntryKind, str], dict[int, Entry]]
"""The journal entries of one nesting level, by (kind, name) and then by the number of earlier uses of that name."""


class EntryIndex:
    """An in-memory index of a journal's entries, which keeps the latest entry for each kind and path."""

    def __init__(self) -> None:
        self._names: dict[Path, Names] = {}
        self.count = 0
        self.operations = 0
        """The number of entries for job submissions and signals with generated ids, which have their own limit."""
        self.tokens: set[str] = set()
        """The ids generated so far for submitted jobs and signals."""
        self.size_bytes = 0
        self.consumed: set[int] = set()
        """The signals that waits have already consumed, as indexes into the job's list of received signals."""

    def add(self, entry: Entry, size_bytes: int) -> None:
        """Index an entry whose body has ``size_bytes``, replacing any entry with the same kind and path."""
        name, count = entry.path[-1]
        entries = self._names.setdefault(entry.path[:-1], {}).setdefault((entry.kind, name), {})
        replaced = entries.get(count)
        entries[count] = entry
        if entry.token:
            self.operations += replaced is None
            self.tokens.add(entry.token)
        else:
            self.count += replaced is None
        self.size_bytes += size_bytes
        if replaced is not None and replaced.signal is not None:  # the wait was cancelled before it got its signal
            self.consumed.discard(replaced.signal)
        if entry.signal is not None:
            self.consumed.add(entry.signal)

    def names_in(self, scope: Path) -> Names:
        """Return the entries directly inside the step with this path, grouped by kind and name, then by count."""
        return self._names.get(scope, {})

    def directly_in(self, scope: Path) -> Iterator[Entry]:
        """Return the entries directly inside the step with this path, without those of its inner steps."""
        return (entry for counts in self.names_in(scope).values() for entry in counts.values())

    def within(self, scope: Path) -> Iterator[Entry]:
        """Yield the entries inside the step with this path, at any depth. The empty path yields all entries."""
        if scope and scope not in self._names:  # as for most steps, which have no inner ones
            return
        for path in self._names:
            if path[: len(scope)] == scope:
                yield from self.directly_in(path)

    def find(self, kind: EntryKind, path: Path) -> Entry | None:
        """Return the latest entry with this kind and path, or None."""
        name, count = path[-1]
        return self.names_in(path[:-1]).get((kind, name), {}).get(count)

    def final_timeouts(self) -> list[Entry]:
        """Return the signal waits that timed out and were followed by no other step or wait."""
        entries = [entry for entry in self.within(()) if entry.kind != "note"]
        # Entries of release 0.3.0 don't say what they have seen.
        seen = max((entry.seen[0] if entry.seen else entry.index - 1 for entry in entries), default=-1)
        return [one for one in entries if one.kind == "signal" and one.outcome == "timeout" and one.index > seen]


def label_of(entry: Entry) -> str:
    """Return a description of the entry for logs and errors, such as ``step 'charge'``."""
    if entry.kind in ("job", "result"):
        agent, _, job_id = split_key(entry.path[-1][0])
        return f"job {job_id!r} of {agent}"
    if entry.kind == "note":
        return entry.path[-1][0]
    return f"{'step' if entry.kind == 'step' else 'wait'} {entry.name!r}"


# -- the job's header ----------------------------------------------------------------------------------------------


def with_entries(
    job: DurableMessage,
    appended: Sequence[Entry],
    warnings: tuple[JobWarning, ...],
    *,
    has_cleaned_up: bool,
    has_approvals: bool,
) -> DurableMessage:
    """Return a copy of the job's record with its entry count, flags and warnings updated for a journal write.

    ``has_cleaned_up`` says that the cancelled job has begun to undo its work, and ``has_approvals`` that the job has
    waited for an approver. This is not a life-cycle event, since any event may share a write with new entries.
    """
    # ``retry()`` cuts the journal at ``first_outcome``. After a clean-up, no step's effect can be relied on.
    first_outcome = 0 if has_cleaned_up else job.first_outcome
    has_steps = job.has_steps
    for entry in appended:
        if entry.kind == "step":
            has_steps = True
            continue
        if first_outcome is None and entry.is_wait and entry.outcome in ("done", "timeout"):
            first_outcome = entry.index
        # Children, and results that don't suspend, leave a job that release 0.2.0 can continue.
        is_suspending = entry.is_wait or (entry.kind == "result" and not entry.outcome)
        has_steps = has_steps or is_suspending
    return replace(
        job,
        entries=job.entries + len(appended),
        first_outcome=first_outcome,
        has_steps=has_steps,
        has_approvals=job.has_approvals or has_approvals,
        has_operations=job.has_operations or not job.entries,
        warnings=warnings,
    )


def is_progress(entry: Entry) -> bool:
    """Return whether a new entry shows that the job is advancing: it succeeded, or is a wait that timed out."""
    return entry.outcome in ("done", "timeout") and entry.kind != "cancel"


def outlasts_requeueing(entry: Entry) -> bool:
    """Return whether an entry that was stored before the job's ``retry()`` still applies afterwards.

    Finished steps, results of awaited jobs, child jobs and notes still apply. Waits, unfinished steps and the job's
    cancellation don't.
    """
    if entry.kind in ("step", "result"):
        return entry.outcome in ("done", "failed", "abandoned")
    return entry.kind in ("job", "note")


# -- releasing failures --------------------------------------------------------------------------------------------


def released_by(
    releasing: Releasing, raised: Sequence[Entry], entries: Sequence[Entry], outages: Sequence[Entry] = ()
) -> list[Entry]:
    """Return the entries whose steps must run again after the handler, or an enclosing step, has failed.

    ``entries`` are all entries inside the code that failed. ``raised`` are the failures that its exception contains,
    and ``outages`` the failures caused by an unavailable store or peer.
    """
    # A task group cancels the siblings of a step that fails. Nothing would cancel them once it succeeds.
    first = min((entry.index for entry in raised if entry.outcome == "failed"), default=NEVER_MS)
    siblings = [one for one in entries if one.outcome == "abandoned" and one.seen and one.seen[-1] < first < one.index]
    unused = unused_failures(entries)
    if releasing is not Releasing.UNUSED:
        # One outage fails many concurrent calls. Release them together, or each would cost another attempt.
        concurrent = {one.index for one in outages if one.seen and one.seen[-1] < first < one.index}
        unused = [one for one in unused if one.index in concurrent]
    return [one for one in (*raised, *siblings, *unused) if not one.is_final]


def unused_failures(entries: Iterable[Entry]) -> list[Entry]:
    """Return the failures that no successful step or child job has followed, whose steps may safely run again."""
    failures: list[Entry] = []
    latest: dict[tuple[Path, int], Entry] = {}
    for entry in entries:
        if entry.is_failure:
            failures.append(entry)
        elif entry.is_effect:
            # In each enclosing step, keep the entry that began last: it follows every failure that any other does.
            for level, seen in enumerate(entry.seen[: len(entry.path)]):
                place = entry.path[:level], level
                if place not in latest or latest[place].seen[level] < seen:
                    latest[place] = entry
    followers = (latest.get((failure.path[:-1], len(failure.path) - 1)) for failure in failures)
    return [one for one, after in zip(failures, followers, strict=True) if after is None or not after.follows(one)]


def released_by_resuming(job: DurableMessage, entries: Sequence[Entry], names: Collection[str]) -> list[int]:
    """Return the indexes of the failed entries that ``resume(rerun=names)`` makes run again.

    These add to what the job's last attempt has released. Raises JobError if a name matches no failure, or if later
    steps have acted on a failure that would be undone without being named.
    """
    failures = [one for one in entries if one.outcome in ("failed", "abandoned")]
    finished = {one.path for one in entries if one.kind == "step" and one.outcome == "done" and not one.released}
    # A replay skips a successful step, so the failures inside it can never run again.
    failures = [one for one in failures if not _is_inside(one, finished)]
    named = [one for one in failures if rerun_name_of(one) in names]
    if unknown := set(names) - set(map(rerun_name_of, named)):
        known = _listed([repr(rerun_name_of(one)) for one in failures]) or "none"
        raise JobError(f"{job.label} has no failed step {min(unknown)!r} to run again; it has {known}")
    paths = {one.path for one in named}
    # A named inner step is reached only if the failed steps around it run again too.
    enclosing = {path[:level] for path in paths for level in range(1, len(path))}
    named += [one for one in failures if one.path in enclosing or (one.released and _is_inside(one, paths))]
    final = [one for one in unused_failures(entries) if one.is_final]
    rerun = {one.index for one in (*named, *released_by(Releasing.RAISED, named, entries), *final)}
    replayed = {one.path for one in entries if one.kind == "step" and one.has_ended and one.index not in rerun}
    for failure in failures:
        is_requested = failure.index in rerun or failure.index in job.rerun
        if not failure.released or is_requested or _is_inside(failure, replayed):
            continue
        # The job may have compensated, as with a refund. Running the step again needs the operator's consent.
        if later := [one for one in entries if one.index < failure.released and one.follows(failure)]:
            raise JobError(
                f"{job.label} can't be resumed: {label_of(failure)} would run again, but"
                f" {_listed(list(map(label_of, later)))} acted on its failure. Submit a new job, or use"
                f" resume(rerun=[{rerun_name_of(failure)!r}]) if that is harmless"
            )
    return sorted(rerun)


def rerun_name_of(failure: Entry) -> str:
    """Return the name that selects this failure in ``resume(rerun=...)``: the step's name, or the awaited job's id."""
    return split_key(failure.path[-1][0])[2] if failure.kind == "result" else failure.name


def _is_inside(entry: Entry, steps: Collection[Path]) -> bool:
    return any(entry.path[:level] in steps for level in range(1, len(entry.path)))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
