"""Defines the entries of a job's journal, and the rules for which failed steps run again.

A replay normally raises a failed step's stored exception again, so that the handler takes the same branch. When an
attempt fails, stored failures may be *released* (discarded). The next attempt then runs those steps again.

A failure is normally kept if a successful step or a child job followed it. But a failure that ended the attempt can be
released even then.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Literal, NamedTuple, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from zmqagents.errors import JobError
from zmqagents.runtime.durable.core.message import NEVER_MS, DurableMessage, JobWarning
from zmqagents.runtime.durable.core.transitions import Releasing
from zmqagents.runtime.schema import split_key

MAX_STEPS = 50_000  # steps, waits and children of one job; and again as many operations

EntryKind: TypeAlias = Literal["step", "signal", "sleep", "job", "result", "cancel", "note"]
Ending: TypeAlias = Literal["", "done", "timeout", "abandoned", "failed", "retrying"]
Path: TypeAlias = tuple[tuple[str, int], ...]
"""The identity of a journal entry: one (name, count) pair for each nesting level, outermost step first.

The count is the number of earlier uses of the name at that level. For a child job, the name is the child's key in the
store. This type is unrelated to network paths.
"""
Round: TypeAlias = tuple[EntryKind, str, int]
"""A reference to a journal entry, as (kind, name, number of earlier uses of the name).

A replay identifies a loop iteration (a "round") by a reference to the iteration's first entry. Asyncio tasks are
identified in the same way.
"""


class FromStep(NamedTuple):
    """The outermost step from which a job is redone. ``number`` counts the steps with this name, from 1."""

    name: str
    number: int = 1


class CallRound(Struct, frozen=True, array_like=True, gc=False):
    """The retry state of one call from a step to an agent.

    The journal keeps this state until the step succeeds.
    """

    number: int = 0
    """A counter that is used to derive the call's message id.

    Incrementing the counter changes the id, so a retry gets a fresh response instead of the stored one.
    """
    sent_ms: int = 0
    """The time at which the call was first sent with its current message id.

    The value is 0 unless the callee may have acted on the call.
    """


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
    """The mailbox index of the signal that ended this wait; None if no signal did."""
    epoch: int = 0
    """The time of the last manual ``retry()`` of the job before this entry was written; 0 if none.

    The value is copied from the job's ``planned_ms``. If the two differ, the job has since been retried again.
    """
    index: int = 0
    """The entry's position in the journal."""
    seen: tuple[int, ...] = ()
    """The journal indexes of the last outcomes that the job had received when this entry began.

    There is one index per nesting level: first the handler's top level, then each enclosing step. -1 means that the
    level had received no outcome yet.
    """
    tries: int = 0
    """The number of failed tries so far, for a step with a retry policy."""
    released: int = 0
    """Nonzero if this outcome was discarded to make the step run again.

    The value is the number of entries that the journal had at that moment.
    """
    is_final: bool = False
    """Whether this failure is exempt from automatic retries, because the step's result can't be stored.

    Only an operator can make such a step run again.
    """
    has_result: bool = False
    """Whether the entry holds a result although the step was cancelled.

    This happens if the handler cancels the step just after its function has returned. A retry uses that result instead
    of calling the function again.
    """
    replaces: int | None = None
    """For a step that was run again, the journal index of the entry that holds its original, discarded outcome."""
    round: Round | None = None
    """A reference to the first step of the loop iteration that made this entry.

    This is set only in entries that follow a failed step. It stops a retry of the failed iteration from taking a later
    iteration's results.
    """
    origin: Round | None = None
    """A reference to the first journal entry of the asyncio task that made this entry.

    The reference identifies the task across replays. It is None in the task's first entry. It is also None for the main
    task of the handler or of the enclosing step.
    """
    compensation: str = ""
    """The label of an inner step that may have undone this failed step's work; empty if none.

    An example is a refund step that ran in this step's ``except`` block.
    """
    calls: dict[str, CallRound] | None = None
    has_stale_calls: bool = False
    """Whether running the step again would get outdated responses to its agent calls.

    A step that runs again reuses its calls' message ids, so a persisted agent returns its stored responses. A step that
    polls an agent, for example, would see the old values.
    """
    changed: str = ""
    """The comma-separated keys of the agent's state that the step changed without committing them."""
    site: tuple[str, int] | None = None
    """The file and line of the application code that called this step or wait.

    This is stored only if the ``always_replay`` option is on.
    """
    token: str = ""
    """The id that the runtime generated for a ``submit`` or ``signal`` call without an explicit id."""
    is_patched: bool = False
    """The stored result of a ``patched(name)`` call: True if the job takes the new code path."""
    replaced_steps: tuple[str, ...] = ()
    """The ``replaces`` argument of a ``patched`` call that returned True: the names of the old code path's steps."""
    is_in_except: bool = False
    """Whether the handler was handling an exception when it made this ``submit`` or ``signal`` call."""
    is_set_aside: bool = False
    """Whether a replay matches this ``submit`` or ``signal`` entry by message content instead of by call order.

    For example, the first attempt sends message A, but a retry sends B at the same point. A's entry is then set aside.
    If the retry sends A later, A's entry is copied to the later position. The ``arguments`` hash of the old entry is
    then cleared.
    """
    is_accepted: bool = False
    """For a child job, whether its submission has succeeded."""
    has_failed: bool = False
    """Whether the parent's handler has learned that this entry's child job ended unsuccessfully."""
    arguments: bytes = b""
    """A hash of the step's arguments, which a replay compares with those of the repeated call.

    For a ``submit`` or ``signal`` call, the hash covers the message that was sent.
    """
    closure: bytes = b""
    """A hash of the step's arguments and of the variables that the step's function captures.

    A replay uses the hash to distinguish concurrent steps with the same name. Only variables defined outside the job's
    code count. The field is empty unless the step is concurrent and captures such variables.
    """
    digest: bytes = b""
    """The hash of a concurrent step's arguments in the older format of zmqagents 0.4.0."""
    is_shared: bool = False
    """Whether several asyncio tasks use the same step or wait name as this entry.

    If True, a replay matches steps of that name by their arguments first, since their call order can vary.
    """
    role: Literal["", "plain", "commit", "turn"] = ""
    """Whether a step has ``commit=True``, belongs to a conversation's turn, or neither; empty before release 0.7.0."""
    submitted_in: Path = ()
    """For a child job, the path of the outermost step that has submitted it; empty if the handler itself has."""
    is_ordered: bool = True
    """Whether this outcome is delivered to the handler in journal order, relative to other steps and waits.

    That order makes concurrent steps finish in the same sequence in a replay as in the original run.
    """
    # ``replay/order.py`` explains the remaining fields.
    is_sequential: bool = False
    batch: int | None = None
    elapsed_ms: int = 0
    overtakes: bool = False
    outlasts_timeout: bool = False

    @property
    def is_wait(self) -> bool:
        """Whether the entry is a wait. Sleeps and waits for signals both count."""
        return self.kind in ("signal", "sleep")

    @property
    def has_output(self) -> bool:
        """Whether the entry has a stored output, meaning a return value or an exception."""
        is_result = self.outcome == "done" and self.kind in ("step", "result")
        return is_result or self.has_result or self.outcome == "failed"

    @property
    def is_operation(self) -> bool:
        """Whether the entry records a ``submit`` or ``signal`` call that the handler made without an explicit id."""
        return bool(self.token)

    @property
    def fingerprint(self) -> bytes:
        """A hash of the step's inputs; empty if no hash is stored.

        A replay uses the hash to distinguish concurrent steps with the same name.
        """
        return self.closure or self.arguments or self.digest

    @property
    def has_ended(self) -> bool:
        """Whether the step or wait has ended with an outcome that a replay must reproduce.

        False for a step that is between retries, or has been marked to run again.
        """
        return self.outcome not in ("", "retrying") and not self.released

    @property
    def is_failure(self) -> bool:
        """Whether the entry holds a failure that is still in effect.

        A step or wait that the handler cancelled counts as failed. False once the step is marked to run again.
        """
        return self.outcome in ("failed", "abandoned") and not self.released

    @property
    def is_effect(self) -> bool:
        """Whether the entry counts as a side effect. Successful steps and child jobs count."""
        return self.kind == "job" or (self.kind == "step" and self.outcome == "done")

    @property
    def is_rerun(self) -> bool:
        """Whether this step has been marked to run again.

        This stays True after the step has run again.
        """
        return self.released > 0 or self.replaces is not None

    @property
    def name(self) -> str:
        """The entry's full name, including enclosing steps: ``plan/model#2`` is the second "model" inside "plan"."""
        return "/".join(self.names)

    @property
    def names(self) -> list[str]:
        """The numbered names of the enclosing steps, outermost first, and then the entry's own."""
        return [f"{name}#{count + 1}" if count else name for name, count in self.path]

    def follows(self, failure: Entry) -> bool:
        """Return True if this entry may be the job's reaction to ``failure``.

        The entry must be a successful step or a child job. It must also have begun after the job received ``failure``.
        """
        level = len(failure.path) - 1
        is_beside = self.path[:level] == failure.path[:level] and self.path[: level + 1] != failure.path
        return self.is_effect and is_beside and level < len(self.seen) and self.seen[level] >= failure.index


Names: TypeAlias = dict[tuple[EntryKind, str], dict[int, Entry]]
"""The journal entries of one nesting level, as ``{(kind, name): {count: entry}}``.

``count`` is 0 for the first use of a name, 1 for the second, and so on.
"""


class EntryIndex:
    """An in-memory index of a journal's entries, which keeps the latest entry for each kind and path."""

    def __init__(self) -> None:
        self._names: dict[Path, Names] = {}
        self.count = 0
        self.operations = 0
        """The number of entries for ``submit`` or ``signal`` calls that had no explicit id.

        ``count`` covers all other entries. The limit ``MAX_STEPS`` applies to each of the two numbers separately.
        """
        self.tokens: set[str] = set()
        """The ids generated so far for submitted jobs and signals."""
        self.size_bytes = 0
        self.consumed: set[int] = set()
        """The signals that waits have already consumed, as indexes into the job's list of received signals."""

    def add(self, entry: Entry, size_bytes: int) -> None:
        """Add ``entry`` to the index, replacing any entry with the same kind and path.

        ``size_bytes`` is the size of the entry's stored body.
        """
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
        """Return the entries directly inside the step at ``scope``, as ``{(kind, name): {occurrence: entry}}``."""
        return self._names.get(scope, {})

    def directly_in(self, scope: Path) -> Iterator[Entry]:
        """Return the entries that are exactly one nesting level below the step at ``scope``."""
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
        """Return the entries of the job's last waits for signals, if those waits timed out.

        A wait counts as last if the job began no step or wait after the timeout.
        """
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


# This update is not a ``JobEvent`` of its own, because new entries may be written together with any event.
def with_entries(
    job: DurableMessage,
    appended: Sequence[Entry],
    warnings: tuple[JobWarning, ...],
    *,
    has_cleaned_up: bool,
    has_approvals: bool,
) -> DurableMessage:
    """Return a copy of the job's record that accounts for the new journal entries in ``appended``.

    ``warnings`` replaces the job's warnings. ``has_cleaned_up`` means that the job was cancelled and has begun to undo
    its work. ``has_approvals`` means that the job has waited for an approver.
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
    """Return True if a new entry shows that the job is advancing.

    A successful entry counts, and so does a wait that timed out. The job's cancellation doesn't count.
    """
    return entry.outcome in ("done", "timeout") and entry.kind != "cancel"


def outlasts_requeueing(entry: Entry) -> bool:
    """Return True if ``entry`` stays valid after a manual ``retry()`` of its job.

    Finished steps, results of awaited jobs, child jobs and bookkeeping entries (kind "note") stay valid. Waits,
    unfinished steps and the job's cancellation don't.
    """
    if entry.kind in ("step", "result"):
        return entry.outcome in ("done", "failed", "abandoned")
    return entry.kind in ("job", "note")


# -- releasing failures --------------------------------------------------------------------------------------------


def released_by(
    releasing: Releasing, raised: Sequence[Entry], entries: Sequence[Entry], outages: Sequence[Entry] = ()
) -> list[Entry]:
    """Return the entries of the failed steps that must run again after an exception.

    The exception was raised by the handler, or by a step that has inner steps. ``entries`` are all journal entries
    inside that handler or step. ``raised`` are the step failures that led to the exception. ``outages`` are the step
    failures caused by an unavailable store or peer.

    With ``Releasing.UNUSED``, the result also includes other failures that the job has not acted on.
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
    """Return the failed entries that the job has not acted on.

    The job has acted on a failure if a successful step or a child job began afterwards. The returned steps can
    therefore safely run again.
    """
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
    """Return the journal indexes of the failed steps that ``resume(rerun=names)`` marks to run again.

    Raises JobError if a name matches no failed step.

    The job's last attempt may already have marked other steps to run again. If the job has reacted to such a step's
    failure, for example with a refund, ``names`` must include that step. Otherwise this raises JobError too.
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
    """Return the name to pass to ``resume(rerun=...)`` for this failure.

    For a failed step, that is the step's name. For an awaited job that failed, it is that job's id.
    """
    return split_key(failure.path[-1][0])[2] if failure.kind == "result" else failure.name


def _is_inside(entry: Entry, steps: Collection[Path]) -> bool:
    return any(entry.path[:level] in steps for level in range(1, len(entry.path)))


def _listed(names: Sequence[str]) -> str:
    return ", ".join(names[:10]) + (", ..." if len(names) > 10 else "")
