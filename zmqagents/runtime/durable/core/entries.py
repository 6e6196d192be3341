"""The entries of a job's journal, and the rules for its failures.

A failure stands, so that a replay takes the same branch, until an attempt fails and *releases* it. Its step then runs
again. A failure that the job has acted on is released only if it has itself ended the attempt.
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
"""From the outermost step inwards: a name, and how often it was used before. A child job has its key as its name."""
Round: TypeAlias = tuple[EntryKind, str, int]
"""The kind, name and count of the entry with which a task, or an iteration of a loop, has begun."""


class CallRound(Struct, frozen=True, array_like=True, gc=False):
    """The state of one call of a step that has not succeeded yet."""

    number: int = 0
    """It is part of the call's id."""
    sent_ms: int = 0
    """When it was first sent with that id, if it may have been applied."""


class Entry(Struct, omit_defaults=True, gc=False):
    """A step, a wait, a child job, a look at another job's result, the job's cancellation, or a note.

    A note is an adapter's, or stands for an operation; see ``replay/operations.py``.
    """

    kind: EntryKind
    path: Path
    started_ms: int
    ended_ms: int = 0
    outcome: Ending = ""
    """Empty while it is unfinished. It is abandoned if the handler has cancelled it."""
    deadline_ms: int = NEVER_MS
    """That of a wait; for a step that is retrying, the time of its next try."""
    signal: int | None = None
    """The position in the mailbox of the signal that a wait has consumed."""
    epoch: int = 0
    """The job's ``planned_ms`` at the time."""
    index: int = 0
    """Its position in the journal."""
    seen: tuple[int, ...] = ()
    """For each level of the path: the index of the latest outcome that its code had seen there when it began."""
    tries: int = 0
    """The failed tries of a step that has a retry policy."""
    released: int = 0
    """If its outcome no longer stands, so that it runs again: the length of the journal when that was decided."""
    is_final: bool = False
    """Whether its function has returned a result that can't be stored. Only an operator releases that failure."""
    has_result: bool = False
    """Whether it was abandoned after its function had returned. Its body is the result, for when it is released."""
    replaces: int | None = None
    """The index of its first outcome that was released."""
    round: Round | None = None
    """Set if a step of its task had failed before."""
    origin: Round | None = None
    """The first entry of its task, if that is another entry, and the task is not the handler's own."""
    compensation: str = ""
    """For a failure: names an inner step that has acted on it."""
    calls: dict[str, CallRound] | None = None
    has_stale_calls: bool = False
    """Whether its next try would get stored responses that may no longer hold; see ``replay/scopes.py``."""
    changed: str = ""
    """Lists the keys of the agent's state that it has changed without committing them."""
    site: tuple[str, int] | None = None
    """The file and the line that have asked for it; only with ``always_replay``."""
    token: str = ""
    """The id that an operation has given to its job or signal."""
    is_patched: bool = False
    """The result of ``patched``, in the note that stores it."""
    is_in_except: bool = False
    """Whether an operation was made while an exception was handled, as in ``except`` or ``finally``."""
    is_set_aside: bool = False
    """Whether a later attempt has had another operation in its place. Once it is moved, it has no ``arguments``."""
    is_accepted: bool = False
    has_failed: bool = False
    """These two say of a child whether its submission has succeeded, and how it has ended."""
    arguments: bytes = b""
    closure: bytes = b""
    digest: bytes = b""
    """These three are explained in ``replay/digests.py``. The last is that of release 0.4.0."""
    is_shared: bool = False
    """Whether another task had used its name."""
    is_ordered: bool = True
    """The remaining fields are explained in ``replay/order.py``."""
    is_sequential: bool = False
    batch: int | None = None
    elapsed_ms: int = 0
    overtakes: bool = False
    outlasts_timeout: bool = False

    @property
    def is_wait(self) -> bool:
        """Whether it is a wait for a signal, or a sleep."""
        return self.kind in ("signal", "sleep")

    @property
    def has_output(self) -> bool:
        """Whether its body has a result or an exception."""
        is_result = self.outcome == "done" and self.kind in ("step", "result")
        return is_result or self.has_result or self.outcome == "failed"

    @property
    def is_operation(self) -> bool:
        """Whether it is a submission or a signal without an id."""
        return bool(self.token)

    @property
    def fingerprint(self) -> bytes:
        """See ``Digested``."""
        return self.closure or self.arguments or self.digest

    @property
    def has_ended(self) -> bool:
        """Whether it has an outcome that a replay must reproduce."""
        return self.outcome not in ("", "retrying") and not self.released

    @property
    def is_failure(self) -> bool:
        """Whether it has ended without a result, in a way that a retry of the job may undo."""
        return self.outcome in ("failed", "abandoned") and not self.released

    @property
    def is_rerun(self) -> bool:
        """Whether its step runs again, or has done so, after an outcome that was released."""
        return self.released > 0 or self.replaces is not None

    @property
    def name(self) -> str:
        """The path as text, such as ``plan/model#2``."""
        return "/".join([f"{name}#{count + 1}" if count else name for name, count in self.path])

    def follows(self, failure: Entry) -> bool:
        """Whether it is a finished step or a child job that began after its code had seen the failure."""
        level = len(failure.path) - 1
        is_effect = self.kind == "job" or (self.kind == "step" and self.outcome == "done")
        is_beside = self.path[:level] == failure.path[:level] and self.path[: level + 1] != failure.path
        return is_effect and is_beside and level < len(self.seen) and self.seen[level] >= failure.index


Names: TypeAlias = dict[tuple[EntryKind, str], dict[int, Entry]]
"""The entries directly inside one step, or outside all steps: by kind and name, and then by count."""


class EntryIndex:
    """The entries that are in force. A later one replaces an earlier one with the same kind and path."""

    def __init__(self) -> None:
        self._names: dict[Path, Names] = {}
        self.count = 0
        self.operations = 0
        """They have a limit of their own, and are not part of ``count``."""
        self.tokens: set[str] = set()
        """The ids that operations have given out."""
        self.size_bytes = 0
        self.consumed: set[int] = set()
        """The positions in the mailbox of the signals that waits have taken."""

    def add(self, entry: Entry, size_bytes: int) -> None:
        """``size_bytes`` is that of its body."""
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
        """The entries directly inside the step with this path."""
        return self._names.get(scope, {})

    def directly_in(self, scope: Path) -> Iterator[Entry]:
        """Return the entries directly inside the step with this path, without those of its inner steps."""
        return (entry for counts in self.names_in(scope).values() for entry in counts.values())

    def within(self, scope: Path) -> Iterator[Entry]:
        """The entries inside the step with this path, at any depth."""
        if scope and scope not in self._names:  # as for most steps, which have no inner ones
            return
        for path in self._names:
            if path[: len(scope)] == scope:
                yield from self.directly_in(path)

    def find(self, kind: EntryKind, path: Path) -> Entry | None:
        """The latest entry of this kind and path."""
        name, count = path[-1]
        return self.names_in(path[:-1]).get((kind, name), {}).get(count)

    def final_timeouts(self) -> list[Entry]:
        """The waits for signals that have timed out, and that no step or wait has followed."""
        entries = [entry for entry in self.within(()) if entry.kind != "note"]
        # Entries of release 0.3.0 don't say what they have seen.
        seen = max((entry.seen[0] if entry.seen else entry.index - 1 for entry in entries), default=-1)
        return [one for one in entries if one.kind == "signal" and one.outcome == "timeout" and one.index > seen]


def label_of(entry: Entry) -> str:
    """Names an entry in logs and errors."""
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
    """The job with what its header says of its journal. Any event of an attempt may share a write with new entries."""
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
    """Whether a new entry is that of a step, a child or a wait that has ended well."""
    return entry.outcome in ("done", "timeout") and entry.kind != "cancel"


def outlasts_requeueing(entry: Entry) -> bool:
    """``retry()`` starts waits and the tries of steps anew, and ends a cancellation."""
    if entry.kind in ("step", "result"):
        return entry.outcome in ("done", "failed", "abandoned")
    return entry.kind in ("job", "note")


# -- releasing failures --------------------------------------------------------------------------------------------


def released_by(
    releasing: Releasing, raised: Sequence[Entry], entries: Sequence[Entry], outages: Sequence[Entry] = ()
) -> list[Entry]:
    """Those of a handler's or a step's ``entries`` that run again.

    It has ended with the failures of ``raised``. Those of ``outages`` are due to the store or a peer.
    """
    # A task group cancels the siblings of a step that fails. Nothing would cancel them once it succeeds.
    first = min((entry.index for entry in raised if entry.outcome == "failed"), default=NEVER_MS)
    siblings = [one for one in entries if one.outcome == "abandoned" and one.seen and one.seen[-1] < first < one.index]
    unused = unused_failures(entries)
    if releasing is not Releasing.UNUSED:
        # One outage ends many concurrent calls. Each that stood would end another attempt, as another lost process.
        concurrent = {one.index for one in outages if one.seen and one.seen[-1] < first < one.index}
        unused = [one for one in unused if one.index in concurrent]
    return [one for one in (*raised, *siblings, *unused) if not one.is_final]


def unused_failures(entries: Iterable[Entry]) -> list[Entry]:
    """The failures that nothing ``follows``. The job has not acted on them, so their steps may run again."""
    failures: list[Entry] = []
    latest: dict[tuple[Path, int], Entry] = {}
    for entry in entries:
        if entry.is_failure:
            failures.append(entry)
        elif entry.kind == "job" or (entry.kind == "step" and entry.outcome == "done"):
            # Per enclosing step, the one that has seen most follows whatever any other follows.
            for level, seen in enumerate(entry.seen[: len(entry.path)]):
                place = entry.path[:level], level
                if place not in latest or latest[place].seen[level] < seen:
                    latest[place] = entry
    followers = (latest.get((failure.path[:-1], len(failure.path) - 1)) for failure in failures)
    return [one for one, after in zip(failures, followers, strict=True) if after is None or not after.follows(one)]


def released_by_resuming(job: DurableMessage, entries: Sequence[Entry], names: Collection[str]) -> list[int]:
    """The indexes of what ``resume(rerun=names)`` releases, besides what the job's last attempt has.

    Raises JobError if a name is no failure's, or if steps have acted on a failure that would be undone unasked.
    """
    failures = [one for one in entries if one.outcome in ("failed", "abandoned")]
    finished = {one.path for one in entries if one.kind == "step" and one.outcome == "done" and not one.released}
    failures = [one for one in failures if not _is_inside(one, finished)]
    named = [one for one in failures if rerun_name_of(one) in names]
    if unknown := set(names) - set(map(rerun_name_of, named)):
        known = _listed([repr(rerun_name_of(one)) for one in failures]) or "none"
        raise JobError(f"{job.label} has no failed step {min(unknown)!r} to run again; it has {known}")
    paths = {one.path for one in named}
    enclosing = {path[:level] for path in paths for level in range(1, len(path))}
    named += [one for one in failures if one.path in enclosing or (one.released and _is_inside(one, paths))]
    final = [one for one in unused_failures(entries) if one.is_final]
    rerun = {one.index for one in (*named, *released_by(Releasing.RAISED, named, entries), *final)}
    replayed = {one.path for one in entries if one.kind == "step" and one.has_ended and one.index not in rerun}
    for failure in failures:
        if (
            not failure.released
            or failure.index in rerun
            or failure.index in job.rerun
            or _is_inside(failure, replayed)
        ):
            continue
        if later := [one for one in entries if one.index < failure.released and one.follows(failure)]:
            raise JobError(
                f"{job.label} can't be resumed: {label_of(failure)} would run again, but"
                f" {_listed(list(map(label_of, later)))} acted on its failure. Submit a new job, or use"
                f" resume(rerun=[{rerun_name_of(failure)!r}]) if that is harmless"
            )
    return sorted(rerun)


def rerun_name_of(failure: Entry) -> str:
    """How ``resume(rerun=...)`` names it: a look at another job's result has that job's id."""
    return split_key(failure.path[-1][0])[2] if failure.kind == "result" else failure.name


def _is_inside(entry: Entry, steps: Collection[Path]) -> bool:
    return any(entry.path[:level] in steps for level in range(1, len(entry.path)))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
