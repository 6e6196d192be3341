"""Runs and replays the steps and waits of one attempt, and decides when the job is suspended.

A step is identified by its name and the count of equal names within the enclosing step. Arguments can't serve, since
prompts contain timestamps; nor can the position among other names, since deploys reorder code.

A job that only waits is suspended by cancelling its attempt. *Rejected:* raising from the wait, because agent
frameworks swallow an ``Exception`` from a tool, and hang on anything else.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Protocol

from msgspec.structs import replace

from zmqagents.errors import JobError, MessageTooLargeError, SerializationError
from zmqagents.runtime.durable.execution.journal import Journal
from zmqagents.runtime.durable.execution.parts import MAX_JOB_BYTES, PartBuffer, size_of
from zmqagents.runtime.durable.store.journal_records import Entry, EntryKind, Path, StepOutput, decode_output
from zmqagents.runtime.durable.store.message import MAX_LISTED_WAITS, NEVER_MS, Payload, Wait, WaitKind, encode
from zmqagents.runtime.durable.store.storage import Clock, Codec
from zmqagents.runtime.events.storage import current_step

MAX_STEPS = 50_000  # steps, waits and children of one job; further children work, but are not recorded
MAX_JOURNAL_BYTES = 256 << 20  # each attempt reads all results
SUSPEND_AFTER_S = 0.1  # bridges the gap between two steps of a task that runs beside a wait
IDLE_AFTER_S = 1.0  # then the header says that the job only awaits a child
POLL_S = 5.0  # of a wait that can't suspend, for a signal whose notification was lost
ABANDONED_S = 1.0  # for a replay to cancel a wait again, before a signal that came later can change its course


class Suspendable(Protocol):
    """The attempt, as its steps see it."""

    def is_interrupted(self) -> bool:
        """Whether it has been asked to end."""

    def suspend(self) -> None:
        """Cancel the handler, so that the job waits in the store."""

    def abandon(self) -> None:
        """Cancel the handler, since its record is no longer this attempt's."""

    def span(self, step: str) -> AbstractContextManager[object]:
        """Surrounds a step that runs."""


@dataclass(slots=True)
class _Use:
    """The latest use of a name."""

    count: int
    task: asyncio.Task[Any] | None
    number: int
    is_running: bool = True


@dataclass(slots=True, eq=False)
class _Scope:
    """A running step, or the handler around all steps."""

    journal: Journal
    outer: _Scope | None = None
    path: Path = ()
    uses: dict[tuple[EntryKind, str], _Use] = field(default_factory=dict)
    awaited: int = 0
    """Inner steps and child jobs. While there are any, a step does nothing by itself."""
    has_ended: bool = False
    parts: deque[Payload] = field(default_factory=deque)
    parts_bytes: int = 0


_scope: ContextVar[_Scope | None] = ContextVar("zmqagents_step", default=None)
_seen: ContextVar[dict[int, int] | None] = ContextVar("zmqagents_seen_uses", default=None)
"""A vector clock: by task, the number of its latest use of a name that happened before the current code."""


class StepRunner:
    """Also the attempt's ``PartSender``, so that parts are stored with the steps that send them."""

    def __init__(self, attempt: Suspendable, journal: Journal, codec: Codec, parts: PartBuffer, clock: Clock) -> None:
        self._attempt = attempt
        self.journal = journal
        self.codec = codec
        self._parts = parts
        self._now_ms = clock.now_ms
        self._root = _Scope(journal)
        self._uses = 0
        self._active = 0
        """Steps and requests to the store that must finish before the job counts as idle."""
        self._waits: dict[asyncio.Event, Wait] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._running: dict[_Scope, asyncio.Task[Any] | None] = {}
        """The outermost steps that are running."""
        self._drained: asyncio.Event | None = None
        """Created when the handler raises while steps are running."""
        self._is_closed = False
        self.suspended_on: list[Wait] = []

    # -- steps -------------------------------------------------------------------------------------------------

    async def step(self, name: str, function: Callable[[], Any]) -> Any:
        """See ``zmqagents.step``."""
        outer = self._current_scope()
        with self._named(outer, "step", name) as path, self._entered(outer, path) as scope:
            await self._load()
            entry, body = self.journal.find("step", path)
            if entry is not None:
                return await self._replay(entry, decode_output(body))
            self._check_capacity(name)
            if self.journal.has_unwritten_outcome:  # it must hold before the step acts on it
                await self._flush()
            entry = Entry("step", path, self._now_ms(), outcome="done")
            with self._attempt.span(entry.name):
                result = function()
                if inspect.isawaitable(result):
                    result = await result
            if self._is_closed and not self._attempt.is_interrupted():  # in a task that has outlived the handler
                return result
            self._check_running()  # the function may have suppressed a cancellation, so its work may be partial
            body = encode(StepOutput(self._encode(entry, result), type(result).__module__, list(scope.parts)))
            self._check_capacity(name, len(body))
            self.journal.append(replace(entry, ended_ms=self._now_ms()), body)
            await self._flush()
            return result

    def _encode(self, entry: Entry, result: Any) -> Payload:
        try:
            return self.codec.encode_own(result)
        except SerializationError as error:
            raise SerializationError(f"the result of step {entry.name!r} can't be stored: {error}") from error
        except MessageTooLargeError as error:
            error.args = (f"the result of step {entry.name!r} can't be stored: {error}",)
            raise

    async def _replay(self, entry: Entry, output: StepOutput) -> Any:
        try:
            result = self.codec.decode_own(output.result, output.module)
        except SerializationError as error:
            raise SerializationError(
                f"the stored result of step {entry.name!r} can't be read: {error}. Import {output.module} before the"
                " step, or rename the step to run it again"
            ) from error
        for part in output.parts:
            await self._send_encoded(part)
        return result

    async def send(self, part: Any) -> None:
        """See ``send_part``."""
        await self._send_encoded(self.codec.encode(part))

    async def _send_encoded(self, part: Payload) -> None:
        scope = self._current_scope()
        while scope.outer is not None:
            scope.parts.append(part)
            scope.parts_bytes += size_of(part)
            while scope.parts_bytes > MAX_JOB_BYTES:  # as in the buffer that a replay would fill
                scope.parts_bytes -= size_of(scope.parts.popleft())
            scope = scope.outer
        await self._parts.send_encoded(part)

    # -- waits -------------------------------------------------------------------------------------------------

    async def wait(self, kind: WaitKind, name: str, timeout_ms: int | None) -> Payload | None:
        """The value of a signal, or None at the deadline."""
        if (scope := self._current_scope()) is not self._root:
            raise RuntimeError(
                f"the wait {name!r} is inside step {scope.path[-1][0]!r}, which could not finish while the job is"
                " suspended: wait between steps"
            )
        with self._named(self._root, kind, name) as path, self.activity():
            await self._load()
            entry, _ = self.journal.find(kind, path)
            if entry is None:
                self._check_capacity(name)
                now_ms = self._now_ms()
                deadline_ms = NEVER_MS if timeout_ms is None else now_ms + timeout_ms
                entry = Entry(kind, path, now_ms, deadline_ms=deadline_ms, epoch=self.journal.job.planned_ms)
                self.journal.append(entry)
            elif entry.outcome == "abandoned":
                await asyncio.sleep(ABANDONED_S)
            if entry.outcome in ("", "abandoned"):
                entry = await self._outcome_of(entry, Wait(kind, name, entry.started_ms, entry.deadline_ms))
            if entry.signal is None:
                if self.journal.has_unwritten_outcome:  # a signal that was already on its way must not undo it
                    await self._flush()
                return None
            return (await self.journal.read_mailbox(0)).signals[entry.signal].value

    async def _outcome_of(self, entry: Entry, wait: Wait) -> Entry:
        """A signal needs no write of its own: a replay would consume the same one."""
        try:
            ended = await self._poll(entry, wait, 0)
            if ended is not None:
                return ended
            with self.activity(-1), self._waiting(wait) as changed:
                while ended is None:
                    pause_s = min((wait.deadline_ms - self._now_ms()) / 1_000, POLL_S)
                    timer = asyncio.get_running_loop().call_later(pause_s, changed.set)
                    try:
                        await changed.wait()
                    finally:
                        timer.cancel()
                    changed.clear()
                    ended = await self._poll(entry, wait, None)
        except asyncio.CancelledError:
            if not self._is_closed and not self._attempt.is_interrupted():
                self.journal.append(replace(entry, ended_ms=self._now_ms(), outcome="abandoned"))
            raise
        return ended

    async def _poll(self, entry: Entry, wait: Wait, not_before_ms: int | None) -> Entry | None:
        is_due, position = self._now_ms() >= wait.deadline_ms, None
        if wait.kind == "signal":
            mailbox = await self.journal.read_mailbox(wait.deadline_ms + 1 if is_due else not_before_ms)
            position = self.journal.next_signal(mailbox, wait)
        self._check_running()
        if position is None and not is_due:
            return None
        is_timeout = position is None and wait.kind == "signal"
        entry = replace(entry, ended_ms=self._now_ms(), outcome="timeout" if is_timeout else "done", signal=position)
        self.journal.append(entry)
        return entry

    def check_signals(self) -> None:
        """A signal has been stored."""
        for changed in self._waits:
            changed.set()

    # -- child jobs --------------------------------------------------------------------------------------------

    async def record_child(self, key: str, *, has_finished: bool) -> None:
        """The handler has submitted a job, or has seen it finish. The first time, that is progress."""
        with self.activity():
            await self.journal.load()
            entry, _ = self.journal.find("job", ((key, 0),))
            if self._is_closed or (entry is None and len(self.journal) >= MAX_STEPS):
                return
            if has_finished and (entry is None or not entry.outcome):
                entry = entry or Entry("job", ((key, 0),), self._now_ms())
                self.journal.append(replace(entry, ended_ms=self._now_ms(), outcome="done"))
                await self._flush()
            elif entry is None:
                self.journal.append(Entry("job", ((key, 0),), self._now_ms()))

    @contextmanager
    def awaiting_child(self, key: str) -> Iterator[None]:
        """Surrounds the wait for another job, which doesn't suspend this one."""
        with self._awaiting(self._current_scope()), self._waiting(Wait("job", key, self._now_ms())):
            yield

    def awaited_children(self) -> list[str]:
        """The keys of the jobs that the handler awaits, if it does nothing else."""
        waits = () if self._active else self._waits.values()
        return [wait.name for wait in waits if wait.kind == "job"]

    # -- identity ----------------------------------------------------------------------------------------------

    def _current_scope(self) -> _Scope:
        scope = _scope.get()
        return scope if scope is not None and scope.journal is self.journal else self._root

    @contextmanager
    def _named(self, scope: _Scope, kind: EntryKind, name: str) -> Iterator[Path]:
        """A use that raises counts too, or the next item of a loop would take its place in a replay."""
        self._check_running()
        if self._drained is not None and scope is self._root:
            raise asyncio.CancelledError
        task, seen, previous = asyncio.current_task(), _seen.get() or {}, scope.uses.get((kind, name))
        if previous is not None and not _happened_before(previous, seen):
            raise RuntimeError(
                f"concurrent tasks use the name {name!r}, so a retry could swap their results: put the item into the"
                f' name, as in f"{name}-{{item}}"'
            )
        self._uses += 1
        use = scope.uses[kind, name] = _Use(0 if previous is None else previous.count + 1, task, self._uses)
        _seen.set({**seen, id(task): use.number})
        try:
            yield (*scope.path, (name, use.count))
        finally:
            use.is_running = False

    @contextmanager
    def _entered(self, outer: _Scope, path: Path) -> Iterator[_Scope]:
        scope = _Scope(self.journal, outer, path)
        token, path_token = _scope.set(scope), current_step.set(repr(path))
        self._add_active(1)
        if outer is self._root:
            self._running[scope] = asyncio.current_task()
        try:
            with self._awaiting(outer):
                yield scope
        finally:
            self._running.pop(scope, None)
            if self._drained is not None and not self._running:
                self._drained.set()
            scope.has_ended = True
            self._add_active(0 if scope.awaited else -1)
            _scope.reset(token)
            current_step.reset(path_token)

    # -- idleness ----------------------------------------------------------------------------------------------

    @contextmanager
    def activity(self, count: int = 1) -> Iterator[None]:
        """The job is not suspended during this block."""
        self._add_active(count)
        try:
            yield
        finally:
            self._add_active(-count)

    @contextmanager
    def _awaiting(self, scope: _Scope) -> Iterator[None]:
        scope.awaited += 1
        if scope.awaited == 1 and scope.outer is not None and not scope.has_ended:
            self._add_active(-1)
        try:
            yield
        finally:
            scope.awaited -= 1
            if not scope.awaited and scope.outer is not None and not scope.has_ended:
                self._add_active(1)

    @contextmanager
    def _waiting(self, wait: Wait) -> Iterator[asyncio.Event]:
        changed = asyncio.Event()
        self._waits[changed] = wait
        self._add_active(0)
        try:
            yield changed
        finally:
            del self._waits[changed]
            self._add_active(0)

    def _add_active(self, count: int) -> None:
        """Any change restarts the timer for idleness."""
        self._active += count
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._is_closed or self._drained is not None or self._attempt.is_interrupted():
            return
        if self.journal.waits:
            self.journal.waits = ()
            self.journal.flush()
        if self._waits and not self._active:
            self._timer = asyncio.get_running_loop().call_later(SUSPEND_AFTER_S, self._on_idle)

    def _on_idle(self) -> None:
        if any(wait.kind == "job" for wait in self._waits.values()):
            self._timer = asyncio.get_running_loop().call_later(IDLE_AFTER_S - SUSPEND_AFTER_S, self._record_idleness)
        elif not self._attempt.is_interrupted():
            self.suspended_on = list(self._waits.values())
            self._attempt.suspend()

    def _record_idleness(self) -> None:
        self.journal.waits = tuple(self._waits.values())[:MAX_LISTED_WAITS]
        self.journal.flush()

    # -- the journal -------------------------------------------------------------------------------------------

    async def _load(self) -> None:
        await self.journal.load()
        self._check_running()

    async def _flush(self) -> None:
        await self.journal.flush()
        if self.journal.is_lost:
            self._check_running()

    def _check_running(self) -> None:
        """A handler that suppresses its cancellation, or a task that it has left behind, gets no further."""
        if self.journal.is_lost and not self._is_closed:
            self._attempt.abandon()
        if self._is_closed or self._attempt.is_interrupted():
            raise asyncio.CancelledError

    def _check_capacity(self, name: str, size_bytes: int = 0) -> None:
        is_full = not size_bytes and len(self.journal) >= MAX_STEPS
        if is_full or self.journal.size_bytes + size_bytes > MAX_JOURNAL_BYTES:
            raise JobError(
                f"{name!r} can't be stored: a job can have {MAX_STEPS:,} steps and waits with"
                f" {MAX_JOURNAL_BYTES >> 20} MiB in all. Continue in another job, or store large results elsewhere"
            )

    async def drain(self) -> None:
        """The handler has raised. Let the steps in its other tasks finish, or a retry would run them a second time."""
        if self._running:
            self._drained = asyncio.Event()
            self._add_active(0)
            await self._drained.wait()

    def abort_drain(self) -> None:
        """The attempt was interrupted: cancel the steps that ``drain`` waits for."""
        if self._drained is not None and not self._drained.is_set():
            self._drained.set()
            for task in filter(None, self._running.values()):
                task.cancel()

    def close(self) -> None:
        """The handler has ended. Waits in tasks that it has left behind are cancelled."""
        self._is_closed = True
        self._root.uses.clear()
        self._add_active(0)
        self.check_signals()


def _happened_before(use: _Use, seen: dict[int, int]) -> bool:
    """Whether this task, or one that started it, made that use earlier; or else, whether its task has ended."""
    is_ordered = use.task is None or use.task.done() or seen.get(id(use.task), 0) >= use.number
    return is_ordered and not use.is_running
