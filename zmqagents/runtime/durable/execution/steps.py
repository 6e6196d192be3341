"""Runs and replays the steps and waits of one attempt.

The journal holds everything by which the runtime can influence a handler: results, exceptions, cancellations and their
order (``replay.py``). A failure stands until an attempt fails and *releases* it, so that its step runs again.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from msgspec import Struct, field
from msgspec.structs import replace

from zmqagents.errors import JobError, StoreError
from zmqagents.runtime.durable.core.entries import Ending, Entry, EntryKind, Path, released_by
from zmqagents.runtime.durable.core.message import Payload, Wait, WaitKind
from zmqagents.runtime.durable.core.transitions import Releasing
from zmqagents.runtime.durable.execution.control import Control, HandlerPhase, Suspendable
from zmqagents.runtime.durable.execution.identities import Identities, digest_of
from zmqagents.runtime.durable.execution.journal import MAX_JOURNAL_BYTES, Journal
from zmqagents.runtime.durable.execution.notes import AdapterNotes
from zmqagents.runtime.durable.execution.outcomes import NO_POLICY, OutcomeCodec, StepPolicy, raised_from
from zmqagents.runtime.durable.execution.parts import MAX_JOB_BYTES, PartBuffer, size_of
from zmqagents.runtime.durable.execution.replay import Order
from zmqagents.runtime.durable.execution.waits import WaitEnd
from zmqagents.runtime.durable.store.approvals import Approval, ApprovalAsked, Content
from zmqagents.runtime.durable.store.journal_records import GuardedWait
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.events.storage import current_step, step_prefix
from zmqagents.runtime.serialization.failures import is_failure
from zmqagents.state.records import Write

MAX_STEPS = 50_000  # steps, waits and children of one job; further children work, but are not recorded
MIN_SUSPENDING_PAUSE_MS = 2_000  # between the tries of a step; a shorter pause costs less than a replay


class _Scope(Struct, eq=False):
    """A running step, or the handler around all steps."""

    journal: Journal
    owner: asyncio.Task[Any] | None = None
    outer: _Scope | None = None
    path: Path = ()
    seen: tuple[int, ...] = ()
    inside: tuple[Order, Identities] | None = None
    """Created by the first step or wait in it."""
    failures: dict[int, tuple[BaseException, Entry]] = field(default_factory=dict)
    """By ``id``: the exceptions that its steps have raised."""
    awaited: int = 0
    """Inner steps and child jobs. While there are any, a step does nothing by itself."""
    has_ended: bool = False
    is_discarded: bool = False
    on_wait: Callable[[], None] | None = None
    """Set if a wait may leave the step, which is then discarded."""
    parts: deque[Payload] | None = None
    parts_bytes: int = 0

    def begin_awaiting(self, control: Control) -> None:
        self.awaited += 1
        if self.awaited == 1 and self.outer is not None and not self.has_ended:
            control.add_active(-1)

    def end_awaiting(self, control: Control) -> None:
        self.awaited -= 1
        if not self.awaited and self.outer is not None and not self.has_ended:
            control.add_active(1)


class _Asking(Struct, eq=False):
    """Surrounds a step or a wait. Raises CancelledError unless it may begin."""

    control: Control
    scope: _Scope
    is_outermost: bool

    def __enter__(self) -> None:
        control = self.control
        control.check_running()
        if self.is_outermost:
            control.check_may_begin(task := asyncio.current_task())
            control.asking[self] = task
        control.add_active(1)
        if not self.is_outermost:
            self.scope.begin_awaiting(control)

    def __exit__(self, *_exception: object) -> None:
        control = self.control
        if not self.is_outermost:
            self.scope.end_awaiting(control)
        control.asking.pop(self, None)
        control.add_active(-1)


_scope: ContextVar[_Scope | None] = ContextVar("zmqagents_step", default=None)


class StepRunner:
    """Also the attempt's ``PartSender``, so that parts are stored with the steps that send them."""

    def __init__(
        self, attempt: Suspendable, journal: Journal, codec: Codec, parts: PartBuffer, task: asyncio.Task[Any] | None
    ) -> None:
        """``journal`` is loaded, and ``task`` runs the handler."""
        self._attempt = attempt
        self.journal = journal
        self.codec = codec
        self.control = Control(attempt, journal, task)
        self._outcomes = OutcomeCodec(codec)
        self._parts = parts
        self._now_ms = journal.now_ms
        self._root = _Scope(journal, inside=(self.control.order, self.control.identities))
        self.notes = AdapterNotes(journal, self._outcomes, self.control)
        self.is_replay = journal.job.entries > 0
        self.has_begun_step = False
        self._has_finished_step = False
        self.running: dict[_Scope, Entry] = {}
        """The steps whose functions are running, for inspection. The journal has a step only once it has ended."""

    # -- steps -------------------------------------------------------------------------------------------------

    async def step(self, name: str, function: Callable[[], Any], policy: StepPolicy = NO_POLICY) -> Any:
        """See ``zmqagents.step``."""
        scope = self._current_scope()
        if scope is self._root:
            name = step_prefix.get()() + name
        with self._asked(scope):
            entry, stored = await self._begin(scope, "step", name, function)
            if stored is not None and stored.has_ended and await self._has_replayed(scope, stored):
                return self._outcome_of(scope, stored)
            entry.is_ordered = policy.is_ordered
            retrying = stored if stored is not None and stored.outcome == "retrying" else None
            phase = self.control.phase
            try:
                return await self._try_until_end(scope, entry, function, policy, retrying)
            except asyncio.CancelledError as cancelled:
                self._abandon(scope, entry, phase, cancelled)
                raise

    async def _try_until_end(
        self, scope: _Scope, entry: Entry, function: Callable[[], Any], policy: StepPolicy, retrying: Entry | None
    ) -> Any:
        control = self.control
        order = self._inside(scope)[0]
        timed_wait = order.timed_wait()
        while True:
            if retrying is not None:
                await self._pause(scope, retrying)
                entry.tries = retrying.tries
            await self._admit(scope, entry)
            result, error, inner = await self._try(scope, entry, function, policy)
            if control.is_closed and not self._attempt.is_interrupted():  # in a task that has outlived the handler
                break
            control.check_running()  # the function may have suppressed a cancellation, so its work may be partial
            if inner.is_discarded:
                break
            if not entry.digest and not order.is_sequential:  # another task has joined meanwhile
                entry.digest = digest_of(function)
            pause_ms = None if error is None else policy.pause_ms(error, entry.tries)
            if error is None or pause_ms is None:
                entry.outlasts_timeout = timed_wait is not None and timed_wait.has_ended
                await self._end(scope, entry, result, error, inner.parts or ())
                break
            retrying = await self._count_try(entry, error, pause_ms, retrying)
        if error is not None:
            raise error
        return result

    async def _admit(self, scope: _Scope, entry: Entry) -> None:
        """Returns once a step may have its effect."""
        if max(entry.seen) >= self.journal.job.entries:  # what the handler has seen must hold before it acts on it
            await self._flush()
        if scope is self._root:
            self.control.check_may_begin(asyncio.current_task())
        is_outermost = scope is self._root and not step_prefix.get()()  # else a graph's node is waiting for it
        await self.control.admit(is_between_steps=is_outermost and self._has_finished_step)
        self._check_capacity(entry)
        self.control.begin_effect()

    async def _try(
        self, scope: _Scope, entry: Entry, function: Callable[[], Any], policy: StepPolicy
    ) -> tuple[Any, BaseException | None, _Scope]:
        """Call the function once. Returns its result or its exception, and the scope that it ran in."""
        inner = _Scope(self.journal, asyncio.current_task(), scope, entry.path, entry.seen)
        name = entry.name
        scope_token = _scope.set(inner)
        path_token = current_step.set(repr(entry.path))
        self.has_begun_step = True
        self.control.running_steps += 1
        self.running[inner] = entry
        try:
            with self._attempt.span(name):
                return await policy.call(function, name), None, inner
        except BaseException as error:
            if self.control.is_recording:
                self._release(inner, error, Releasing.UNUSED)  # for the steps inside it, this is an attempt that fails
            if is_failure(error):
                return None, error, inner
            if inner.is_discarded:  # so that it isn't stored as abandoned either
                entry.is_ordered = False
            raise
        finally:
            self.control.running_steps -= 1
            del self.running[inner]
            inner.has_ended = True
            if inner.inside is not None:
                inner.inside[0].close()
            if inner.awaited:  # by tasks that it has left behind, so it did not count as active
                self.control.add_active(1)
            _scope.reset(scope_token)
            current_step.reset(path_token)

    async def _end(
        self, scope: _Scope, entry: Entry, result: Any, error: BaseException | None, parts: Iterable[Payload] = ()
    ) -> None:
        """Store the outcome of a step or of another job, and wait until it is delivered."""
        body = self._outcomes.encode(entry, result, error, parts)
        if entry.kind == "step":
            self._check_capacity(entry, len(body))
        order, identities = self._inside(scope)
        identities.reserve_running(entry)
        ended = replace(entry, ended_ms=self._now_ms(), outcome="done" if error is None else "failed")
        if error is not None:
            scope.failures[id(error)] = error, ended
        if ended.is_ordered:
            await order.record(ended, body)
        else:
            self.journal.append(ended, body)
            await self._flush()
        if scope is self._root and self.control.phase is not HandlerPhase.RUNNING:
            await self.control.check_not_cut_off(ended)
        self._has_finished_step |= entry.kind == "step"

    async def _count_try(self, entry: Entry, error: BaseException, pause_ms: int, earlier: Entry | None) -> Entry:
        """Store a failed try that is not the last. It takes the place of the previous one."""
        now_ms = self._now_ms()
        tries = entry.tries + 1
        retrying = replace(entry, ended_ms=now_ms, outcome="retrying", tries=tries, deadline_ms=now_ms + pause_ms)
        body = self._outcomes.encode(entry, None, error, ())
        if earlier is None:
            self.journal.append(retrying, body)
        else:
            self.journal.overwrite(earlier, retrying, body)
        await self._flush()
        return retrying

    async def _pause(self, scope: _Scope, retrying: Entry) -> None:
        """Wait for a step's next try. Suspending would cut an enclosing step off, and a clean-up can't suspend."""
        control = self.control
        await control.admit()
        pause_ms = retrying.deadline_ms - self._now_ms()
        if scope is self._root and control.phase is HandlerPhase.RUNNING and pause_ms >= MIN_SUSPENDING_PAUSE_MS:
            control.check_may_begin(asyncio.current_task())
            with control.activity(-1):
                await control.waits.until_end(Wait("sleep", retrying.name, retrying.ended_ms, retrying.deadline_ms))
        elif pause_ms > 0:
            await self.journal.pause(pause_ms)

    def discard(self) -> None:
        """See ``discard_step``."""
        self._current_scope().is_discarded = True

    def allow_waits(self, on_wait: Callable[[], None]) -> None:
        """See ``allow_waits``."""
        self._current_scope().on_wait = on_wait

    async def send(self, part: Any) -> None:
        """See ``send_part``."""
        self._send_encoded(self.codec.encode(part))
        is_replayed = self._current_scope() is self._root
        await (asyncio.sleep(0) if is_replayed else self._parts.pace())  # lets readers and cancellation in

    def _send_encoded(self, part: Payload) -> None:
        scope = self._current_scope()
        while scope.outer is not None:
            scope.parts = scope.parts or deque()
            scope.parts.append(part)
            scope.parts_bytes += size_of(part)
            while scope.parts_bytes > MAX_JOB_BYTES:  # as in the buffer that a replay would fill
                scope.parts_bytes -= size_of(scope.parts.popleft())
            scope = scope.outer
        self._parts.add(part)

    # -- waits -------------------------------------------------------------------------------------------------

    async def wait(
        self, kind: WaitKind, name: str, deadline_of: Callable[[int], int], asked: ApprovalAsked | None = None
    ) -> Payload | None:
        """The value of a signal, or None at the deadline. ``deadline_of`` takes the time at which the wait begins."""
        with self._asked_to_wait(f"the wait {name!r}") as scope:
            entry, ended = await self._begin(scope, kind, name)
            if asked is not None:
                self.journal.guarded.add(entry.path)
            if ended is None or not ended.has_ended or not await self._has_replayed(scope, ended):
                entry = await self._open(entry, ended, deadline_of)
                with self._abandonable(scope, entry):
                    if asked is None:
                        end = await self._until_end(Wait(kind, name, entry.started_ms, entry.deadline_ms), entry)
                    else:
                        end = await self._until_decided(entry, asked)
                    outcome: Ending = "timeout" if end.is_timeout and kind == "signal" else "done"
                    ended = replace(entry, ended_ms=self._now_ms(), outcome=outcome, signal=end.signal)
                    # A replay would consume the same signal. But one that was on its way must not undo a timeout.
                    await self.control.order.record(ended, must_write=end.is_timeout)
                    self.control.check_running()
                    await self.control.check_not_cut_off(ended)
        mailbox = self.journal.mailbox
        return None if ended.signal is None or mailbox is None else mailbox.signals[ended.signal].value

    @contextmanager
    def _asked_to_wait(self, subject: str) -> Iterator[_Scope]:
        """As ``_asked``. Every wait stands outside all steps."""
        innermost = scope = self._current_scope()
        while scope.outer is not None and scope.on_wait is not None:
            scope.is_discarded = True
            scope.on_wait()
            scope = scope.outer
        if enclosing := step_prefix.get()() if scope is self._root else scope.path[-1][0]:
            raise RuntimeError(
                f"{subject} is inside step {enclosing!r}, which could not finish while the job is suspended: wait"
                " between steps"
            )
        with self._awaiting(innermost), self._asked(scope):
            yield scope

    async def _open(self, entry: Entry, stored: Entry | None, deadline_of: Callable[[int], int]) -> Entry:
        """The entry of a wait that has no outcome yet. Its deadline counts from the first time that it was reached."""
        await self.control.admit()
        if self.control.phase is HandlerPhase.CLEANING_UP or self.control.has_handler_ended:
            raise asyncio.CancelledError
        if stored is not None and not stored.outcome:
            return stored
        if stored is not None and stored.outcome == "abandoned":
            entry.started_ms = stored.started_ms
            entry.deadline_ms = stored.deadline_ms
        else:
            self._check_capacity(entry)
            entry.deadline_ms = deadline_of(entry.started_ms)
        self.journal.append(entry)
        return entry

    async def _until_end(self, wait: Wait, entry: Entry) -> WaitEnd:
        with self.control.activity(-1):
            end = await self.control.waits.until_end(wait, entry)
        self.control.check_running()
        return end

    async def _until_decided(self, entry: Entry, asked: ApprovalAsked) -> WaitEnd:
        """As ``_until_end``, with the request in the inbox meanwhile."""
        journal, control = self.journal, self.control
        approval = asked.approval_for(journal.job, entry)
        wait = GuardedWait("signal", approval.name, entry.started_ms, entry.deadline_ms, guard=approval.guard)
        withdrawal = Write(approval.key, None, None)
        phase = control.phase
        try:
            if journal.next_signal(wait) is None:
                await self._file(approval, asked.content)
            end = await self._until_end(wait, entry)
        except asyncio.CancelledError:
            if control.is_recording and control.phase is phase:  # by the handler, and not by a suspension
                journal.change_request(withdrawal)
                journal.write_soon()
            raise
        signals = [] if journal.mailbox is None else journal.mailbox.signals
        if end.signal is None or not signals[end.signal].approval:  # a timeout, or an approver's early signal
            journal.change_request(withdrawal)
            journal.write_soon()
        return end

    async def _file(self, approval: Approval, content: Content) -> None:
        """Put a request into the inbox, unless an earlier attempt has: an approver may be deciding it just now."""
        try:
            stored = await self.journal.read_request(approval.key)
        except StoreError:
            self.control.on_lost()
            raise asyncio.CancelledError from None
        if stored is None or stored.approval.id != approval.id:
            self.journal.change_request(approval.write(content, is_conditional=False))
            await self._flush()

    # -- other jobs --------------------------------------------------------------------------------------------

    async def submit(self, key: str, request: Callable[[], Awaitable[None]]) -> None:
        """Submit a child. Its entry is written first, so that no crash hides it from ``cancel(children=True)``."""
        control, journal = self.control, self.journal
        with control.activity():
            is_at_cancellation = control.phase is HandlerPhase.CANCELLING and not control.is_behind()
            if (
                control.is_recording
                and journal.entries.find("job", ((key, 0),)) is None
                and journal.entries.count < MAX_STEPS
            ):
                # During a replay it is an earlier child again, under a random id; unless only the cancellation is left.
                if is_at_cancellation or not control.order.is_replaying:
                    await control.admit()
                control.begin_effect()
                seen = self._current_scope().seen[:1] or (control.order.seen,)
                journal.append(Entry("job", ((key, 0),), self._now_ms(), seen=seen))
                await self._flush()
            elif is_at_cancellation:
                # If the submission was cut off, ``cancel(children=True)`` has found no child. None may begin now.
                [child] = await journal.read_jobs([key])
                if child is None:
                    await control.admit()
            control.submitting += 1
            try:
                await request()
            finally:
                control.submitting -= 1

    async def result(self, key: str, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
        """Await another job without suspending. What ``fetch`` returns or raises is stored, as for a step."""
        if self.control.has_handler_ended or not self.control.is_recording:
            return await fetch()
        scope = self._current_scope()
        with self._asked(scope):
            entry, stored = await self._begin(scope, "result", key)
            if stored is not None and stored.has_ended and await self._has_replayed(scope, stored):
                payload: Payload = self._outcome_of(scope, stored)
                return payload
            await self.control.admit()
            with self._abandonable(scope, entry):
                return await self._fetch(scope, entry, fetch)

    async def wait_for_job(
        self, key: str, deadline_of: Callable[[int], int], read: Callable[[WaitEnd], Awaitable[Payload]]
    ) -> Payload:
        """As ``result``, but the job is suspended until the wait ends. ``read`` then returns or raises the outcome."""
        with self._asked_to_wait("wait_for_job") as scope:
            entry, stored = await self._begin(scope, "result", key)
            if stored is not None and stored.has_ended and await self._has_replayed(scope, stored):
                payload: Payload = self._outcome_of(scope, stored)
                return payload
            if self.control.phase is HandlerPhase.CLEANING_UP:  # it can't suspend, so ``read`` has to wait
                return await self._fetch(scope, entry, partial(read, WaitEnd(0)))
            entry = await self._open(entry, stored, deadline_of)
            wait = Wait("job", key, entry.started_ms, entry.deadline_ms)
            with self._abandonable(scope, entry):
                return await self._fetch(scope, entry, partial(read, await self._until_end(wait, entry)))

    async def _fetch(self, scope: _Scope, entry: Entry, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
        control, journal = self.control, self.journal
        # Steps need the rest of the journal. Without an entry, a replay looks the job up again.
        has_capacity = journal.entries.count < MAX_STEPS and journal.entries.size_bytes < MAX_JOURNAL_BYTES // 2
        try:
            with control.activity(-1), control.awaiting_child(entry.path[-1][0]):
                payload = await fetch()
        except BaseException as error:
            if is_failure(error) and has_capacity and control.is_recording:
                await self._end(scope, entry, None, error)
            raise
        if has_capacity and control.is_recording:
            await self._end(scope, entry, payload, None)
        return payload

    def child_finished(self, key: str) -> None:
        """The handler sees a job finish. The first time, that is progress."""
        entry = self.journal.entries.find("job", ((key, 0),))
        if self.control.is_recording and entry is not None and not entry.outcome:
            self.journal.append(replace(entry, ended_ms=self._now_ms(), outcome="done"))

    @contextmanager
    def reading_child(self, key: str) -> Iterator[None]:
        """Surrounds a wait for another job's next part."""
        with self._awaiting(self._current_scope()), self.control.awaiting_child(key):
            yield

    # -- what steps, waits and results have in common ----------------------------------------------------------

    def _current_scope(self) -> _Scope:
        scope = _scope.get()
        return scope if scope is not None and scope.journal is self.journal else self._root

    def _inside(self, scope: _Scope) -> tuple[Order, Identities]:
        if scope.inside is None:
            order = Order(self.journal, scope.path, scope.owner, self.control.on_lost)
            scope.inside = order, Identities(self.journal, scope.path)
        return scope.inside

    @property
    def is_repeating(self) -> bool:
        """Whether the calling code is outside all steps, and an earlier attempt has got further."""
        is_outside = self._current_scope() is self._root and not step_prefix.get()()
        return is_outside and (self.control.order.is_replaying or self.control.has_unreached_wait())

    def _asked(self, scope: _Scope) -> _Asking:
        return _Asking(self.control, scope, is_outermost=scope is self._root)

    @contextmanager
    def _awaiting(self, scope: _Scope) -> Iterator[None]:
        scope.begin_awaiting(self.control)
        try:
            yield
        finally:
            scope.end_awaiting(self.control)

    async def _begin(
        self, scope: _Scope, kind: EntryKind, name: str, function: Callable[[], Any] | None = None
    ) -> tuple[Entry, Entry | None]:
        """A new entry with its path, and the stored one that has this path."""
        order, identities = self._inside(scope)
        order.enter()
        now_ms = self._now_ms()
        entry = Entry(kind, (), now_ms, seen=(*scope.seen, order.seen), elapsed_ms=now_ms - self.journal.job.started_ms)
        stored = await identities.claim(entry, name, function, is_sequential=order.is_sequential)
        return entry, stored

    async def _has_replayed(self, scope: _Scope, stored: Entry) -> bool:
        """Wait until a stored outcome is due. Returns False if the handler no longer cancels what it abandoned."""
        if scope is self._root:
            await self.control.check_not_cut_off(stored)
        try:
            await self._inside(scope)[0].replay(stored)
        except asyncio.CancelledError as cancelled:
            if stored.outcome == "abandoned":
                scope.failures[id(cancelled)] = cancelled, stored
            raise
        self.control.check_running()
        return stored.outcome != "abandoned"

    def _outcome_of(self, scope: _Scope, stored: Entry) -> Any:
        """Return or raise what is stored."""
        result, error, parts = self._outcomes.decode(stored, self.journal.body_of(stored))
        for part in parts:
            self._send_encoded(part)
        self._has_finished_step |= stored.kind == "step"
        if error is not None:
            scope.failures[id(error)] = error, stored
            raise error
        return result

    @contextmanager
    def _abandonable(self, scope: _Scope, entry: Entry) -> Iterator[None]:
        """See ``_abandon``."""
        phase = self.control.phase
        try:
            yield
        except asyncio.CancelledError as cancelled:
            self._abandon(scope, entry, phase, cancelled)
            raise

    def _abandon(self, scope: _Scope, entry: Entry, phase: HandlerPhase, cancelled: asyncio.CancelledError) -> None:
        """If the handler has cancelled a step or wait that began in ``phase``, store that: a replay must not end it."""
        control = self.control
        is_by_handler = control.is_recording and control.phase is phase and not control.has_handler_ended
        if is_by_handler and entry.is_ordered:
            now_ms = self._now_ms()
            elapsed_ms = now_ms - self.journal.job.started_ms
            abandoned = replace(entry, ended_ms=now_ms, outcome="abandoned", elapsed_ms=elapsed_ms)
            self.journal.append(abandoned)
            self.journal.write_soon()
            self._inside(scope)[0].saw(abandoned)
            scope.failures[id(cancelled)] = cancelled, abandoned

    async def _flush(self) -> None:
        await self.journal.flush()
        self.control.check_running()

    def _check_capacity(self, entry: Entry, size_bytes: int = 0) -> None:
        is_full = not size_bytes and self.journal.entries.count >= MAX_STEPS
        if is_full or self.journal.entries.size_bytes + size_bytes > MAX_JOURNAL_BYTES:
            raise JobError(
                f"{entry.path[-1][0]!r} can't be stored: a job can have {MAX_STEPS:,} steps and waits with"
                f" {MAX_JOURNAL_BYTES >> 20} MiB in all. Continue in another job, or store large results elsewhere"
            )

    # -- releasing failures ------------------------------------------------------------------------------------

    def release(self, error: BaseException, releasing: Releasing) -> None:
        """The attempt has failed with this exception."""
        if releasing is not Releasing.NOTHING:
            self._release(self._root, error, releasing)

    def _release(self, scope: _Scope, error: BaseException, releasing: Releasing) -> None:
        raised = [scope.failures[id(one)][1] for one in raised_from(error) if id(one) in scope.failures]
        self.journal.release(released_by(releasing, raised, list(self.journal.entries.within(scope.path))))
