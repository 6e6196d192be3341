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

from msgspec import Struct
from msgspec.structs import replace

from zmqagents.errors import JobError, StateError, StoreError
from zmqagents.runtime.durable.core.entries import (
    MAX_STEPS,
    Ending,
    Entry,
    EntryKind,
    Path,
    label_of,
    released_by,
    rerun_name_of,
)
from zmqagents.runtime.durable.core.message import Payload, Wait, WaitKind
from zmqagents.runtime.durable.core.transitions import Releasing
from zmqagents.runtime.durable.execution.agent_state import MAX_KEYS, AgentState
from zmqagents.runtime.durable.execution.audit import ReplayAudit
from zmqagents.runtime.durable.execution.control import Control, HandlerPhase, Suspendable
from zmqagents.runtime.durable.execution.digests import Arguments, is_self_contained
from zmqagents.runtime.durable.execution.identities import Identities
from zmqagents.runtime.durable.execution.journal import MAX_JOURNAL_BYTES, Journal
from zmqagents.runtime.durable.execution.notes import AdapterNotes
from zmqagents.runtime.durable.execution.outcomes import NO_POLICY, OutcomeCodec, StepPolicy
from zmqagents.runtime.durable.execution.parts import MAX_JOB_BYTES, PartBuffer, size_of
from zmqagents.runtime.durable.execution.replay import Order
from zmqagents.runtime.durable.execution.scopes import Scope
from zmqagents.runtime.durable.execution.waits import WaitEnd
from zmqagents.runtime.durable.hosts.absent_types import unavailable_in
from zmqagents.runtime.durable.store.approvals import Approval, ApprovalAsked, Content
from zmqagents.runtime.durable.store.journal_records import GuardedWait
from zmqagents.runtime.durable.store.storage import Codec
from zmqagents.runtime.events.storage import current_step, step_prefix
from zmqagents.runtime.serialization.failures import is_failure
from zmqagents.state.records import Write

MIN_SUSPENDING_PAUSE_MS = 2_000  # between the tries of a step; a shorter pause costs less than a replay


class _Asking(Struct, eq=False):
    """Surrounds a step or a wait. Raises CancelledError unless it may begin."""

    control: Control
    scope: Scope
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


_scope: ContextVar[Scope | None] = ContextVar("zmqagents_step", default=None)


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
        self.outcomes = OutcomeCodec(codec)
        self._parts = parts
        self._now_ms = journal.now_ms
        self._root = Scope(journal, task, inside=(self.control.order, self.control.identities))
        self.notes = AdapterNotes(journal, self.outcomes, self.control)
        self.audit = ReplayAudit(attempt, journal, self.control)
        self.has_begun_step = False
        self._has_finished_step = False
        self._undelivered: dict[Path, bytes] = {}
        self.running: dict[Scope, Entry] = {}
        """The steps whose functions are running, for inspection. The journal has a step only once it has ended."""

    # -- steps -------------------------------------------------------------------------------------------------

    async def step(self, name: str, function: Callable[[], Any], policy: StepPolicy = NO_POLICY) -> Any:
        """See ``zmqagents.step``."""
        scope = self.current_scope()
        if scope is self._root:
            name = step_prefix.get()() + name
        with self._asked(scope):
            entry, stored = await self._begin(scope, "step", name, None if policy.is_of_adapter else function)
            if stored is not None and stored.has_ended and await self._has_replayed(scope, stored):
                return self._outcome_of(scope, stored)
            if stored is not None and stored.has_result:  # only its delivery was cancelled
                function, policy = partial(self._outcome_of, scope, stored), StepPolicy(is_ordered=policy.is_ordered)
                self._retain_result(entry, self.journal.body_of(stored))
            entry.is_ordered = policy.is_ordered
            retrying = stored if stored is not None and stored.outcome == "retrying" else None
            phase = self.control.phase
            try:
                return await self._try_until_end(scope, entry, function, policy, retrying)
            except asyncio.CancelledError as cancelled:
                self._abandon(scope, entry, phase, cancelled)
                raise

    async def _try_until_end(
        self, scope: Scope, entry: Entry, function: Callable[[], Any], policy: StepPolicy, retrying: Entry | None
    ) -> Any:
        control = self.control
        order = self.inside(scope)[0]
        timed_wait = order.timed_wait()
        while True:
            if retrying is not None:
                await self._pause(scope, retrying)
                entry.tries = retrying.tries
            await self._admit(scope, entry)
            call = partial(self._commit, scope, entry, function) if policy.commits else function
            result, error, inner = await self._try(scope, entry, call, policy)
            if policy.commits and error is None:
                break
            if control.is_closed and not self._attempt.is_interrupted():  # in a task that has outlived the handler
                break
            control.check_running()  # the function may have suppressed a cancellation, so its work may be partial
            if inner.is_discarded:
                self._retain_calls(entry)
                break
            if entry.arguments and not entry.digest and not order.is_sequential:  # another task has joined meanwhile
                Arguments(function, scope.owner).describe(entry, is_concurrent=True)
            pause_ms = None if error is None else policy.pause_ms(error, entry.tries)
            if error is None or pause_ms is None:
                entry.outlasts_timeout = timed_wait is not None and timed_wait.has_ended
                parts = inner.parts or ()
                error = await self._end(scope, entry, result, error, parts, may_refuse=policy.is_of_adapter)
                break
            retrying = await self._count_try(entry, error, pause_ms, retrying)
        if self._attempt.replays_always and self._is_outermost(scope) and entry.is_ordered and not inner.is_discarded:
            control.check_running()
            await control.force_replay()
        if error is not None:
            raise error
        return result

    def _is_outermost(self, scope: Scope) -> bool:
        """Whether it is outside all steps, and no node of a graph is waiting for its steps."""
        return scope is self._root and not step_prefix.get()()

    def _retain_calls(self, discarded: Entry) -> None:
        """A step that is not stored must still give its calls their ids."""
        if discarded.calls:
            self.journal.append(replace(discarded))

    async def _admit(self, scope: Scope, entry: Entry) -> None:
        """Returns once a step may have its effect."""
        if max(entry.seen) >= self.journal.job.entries:  # what the handler has seen must hold before it acts on it
            await self._flush()
        if scope is self._root:
            self.control.check_may_begin(asyncio.current_task())
        await self.control.admit(is_between_steps=self._has_finished_step and self._is_outermost(scope))
        self._check_capacity(entry)
        self.control.begin_effect()

    async def _try(
        self, scope: Scope, entry: Entry, function: Callable[[], Any], policy: StepPolicy
    ) -> tuple[Any, BaseException | None, Scope]:
        """Call the function once. Returns its result or its exception, and the scope that it ran in."""
        inner = Scope(self.journal, asyncio.current_task(), scope, entry, entry.path, entry.seen)
        name = entry.name
        scope_token = _scope.set(inner)
        path_token = current_step.set(repr(entry.path))
        self.has_begun_step = True
        self.control.running_steps += 1
        self.running[inner] = entry
        is_watched = self._attempt.state is not None and scope is self._root and not is_self_contained(function)
        try:
            with self._attempt.span(name):
                call = policy.call(function, name)
                result = await (self.audit.watch_step(entry, call) if is_watched and not policy.commits else call)
            if entry.calls:
                self.audit.check_calls_repeated(inner, entry)
            if inner.inside is not None or self.journal.entries.names_in(entry.path):
                self.audit.check_skipped(entry.path, *self.inside(inner))
            return result, None, inner
        except BaseException as error:
            inner.end_calls(entry, error)
            if self.control.is_recording:
                entry.compensation = inner.compensation(error)[1]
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
        self,
        scope: Scope,
        entry: Entry,
        result: Any,
        error: BaseException | None,
        parts: Iterable[Payload] = (),
        *,
        may_refuse: bool = False,
    ) -> BaseException | None:
        """Store the outcome of a step or of another job, and wait until it is delivered. Returns its exception."""
        try:
            body = self._encode(entry, result, error, parts)
        except Exception as unstorable:  # a custom serializer may raise anything
            if may_refuse:
                raise
            entry.is_final = error is None  # it has had its effect, and another try would end the same way
            error = error or unstorable
            body = self.outcomes.encode(entry, None, error, ())
        ended = self._ended(scope, entry, error)
        if ended.is_ordered:
            delivery = self.inside(scope)[0].record(ended, body)
        else:
            self.journal.append(ended, body)
            delivery = self._flush()
        await self._deliver(scope, entry, ended, body, delivery)
        return error

    def _encode(
        self, entry: Entry, result: Any, error: BaseException | None = None, parts: Iterable[Payload] = ()
    ) -> bytes:
        body = self.outcomes.encode(entry, result, error, parts)
        if entry.kind == "step":
            self._check_capacity(entry, len(body))
        return body

    def _ended(self, scope: Scope, entry: Entry, error: BaseException | None) -> Entry:
        self.inside(scope)[1].reserve_running(entry)
        if error is None:
            return replace(
                entry, ended_ms=self._now_ms(), outcome="done", calls=None, compensation="", has_result=False
            )
        failed = replace(entry, ended_ms=self._now_ms(), outcome="failed")
        scope.add_failure(error, failed)
        return failed

    async def _deliver(self, scope: Scope, entry: Entry, ended: Entry, body: bytes, delivery: Awaitable[None]) -> None:
        try:
            await delivery
        except asyncio.CancelledError:
            if ended.outcome == "done" and entry.kind == "step":
                self._retain_result(entry, body)
            raise
        if scope is self._root and self.control.phase is not HandlerPhase.RUNNING:
            await self.control.check_not_cut_off(ended)
        self._has_finished_step |= entry.kind == "step"

    def _retain_result(self, entry: Entry, body: bytes) -> None:
        """If the handler abandons a step whose function has returned, no retry may call that again."""
        entry.has_result = True
        self._undelivered[entry.path] = body

    async def _commit(self, scope: Scope, entry: Entry, function: Callable[[], Any]) -> Any:
        """Call the function of a step with ``commit=True``. If it returns, store the step with the agent's state."""
        state = self._attempt.state
        if state is None or not state.may_commit or self._attempt.is_turn:
            raise RuntimeError(
                f"step {entry.name!r} has commit=True, which takes an agent of your own with save_state and load_state,"
                " that is persisted, and a handler that doesn't interleave with per_agent=1"
            )
        await self.journal.hold()
        try:
            await self._check_may_commit(state, entry)
            result, body, snapshot = await state.change(function, partial(self._encode, entry))
        except BaseException:
            self.journal.unhold()
            raise
        ended = self._ended(scope, entry, None)
        delivery = self.inside(scope)[0].record(ended, body)
        self.journal.write_with_state(ended, partial(state.commit, snapshot))
        await self._deliver(scope, entry, ended, body, delivery)
        return result

    async def _check_may_commit(self, state: AgentState, entry: Entry) -> None:
        try:
            keys = await state.uncommitted_keys()
        except StateError as error:  # no failure of the step, so the attempt ends
            self.journal.failed_commit = error
            self.control.on_lost()
            raise asyncio.CancelledError from None
        self.control.check_running()
        if keys:
            raise RuntimeError(
                f"step {entry.name!r} would also commit this attempt's changes to {', '.join(keys[:MAX_KEYS])}, which"
                " a replay makes again: make them in steps with commit=True too, or after the last of those"
            )

    async def _count_try(self, entry: Entry, error: BaseException, pause_ms: int, earlier: Entry | None) -> Entry:
        """Store a failed try that is not the last. It takes the place of the previous one."""
        now_ms = self._now_ms()
        tries = entry.tries + 1
        retrying = replace(entry, ended_ms=now_ms, outcome="retrying", tries=tries, deadline_ms=now_ms + pause_ms)
        body = self.outcomes.encode(entry, None, error, ())
        if earlier is None:
            self.journal.append(retrying, body)
        else:
            self.journal.overwrite(earlier, retrying, body)
        await self._flush()
        return retrying

    async def _pause(self, scope: Scope, retrying: Entry) -> None:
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
        self.current_scope().is_discarded = True

    def allow_waits(self, on_wait: Callable[[], None]) -> None:
        """See ``allow_waits``."""
        self.current_scope().on_wait = on_wait

    async def send(self, part: Any) -> None:
        """See ``send_part``."""
        self._send_encoded(self.codec.encode(part))
        is_replayed = self.current_scope() is self._root
        await (asyncio.sleep(0) if is_replayed else self._parts.pace())  # lets readers and cancellation in

    def _send_encoded(self, part: Payload) -> None:
        scope = self.current_scope()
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
        if ended.outcome == "timeout" and self._attempt.state is not None:
            self._attempt.state.mark()  # a late signal may undo it
        mailbox = self.journal.mailbox
        return None if ended.signal is None or mailbox is None else mailbox.signals[ended.signal].value

    @contextmanager
    def _asked_to_wait(self, subject: str) -> Iterator[Scope]:
        """As ``_asked``. Every wait stands outside all steps."""
        innermost = scope = self.current_scope()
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

    async def result(self, key: str, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
        """Await another job without suspending. What ``fetch`` returns or raises is stored, as for a step."""
        if self.control.has_handler_ended or not self.control.is_recording:
            return await fetch()
        scope = self.current_scope()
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

    async def _fetch(self, scope: Scope, entry: Entry, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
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

    @contextmanager
    def reading_child(self, key: str) -> Iterator[None]:
        """Surrounds a wait for another job's next part."""
        with self._awaiting(self.current_scope()), self.control.awaiting_child(key):
            yield

    # -- what steps, waits and results have in common ----------------------------------------------------------

    def current_scope(self) -> Scope:
        """The innermost running step of the calling code, or else the handler."""
        scope = _scope.get()
        return scope if scope is not None and scope.journal is self.journal else self._root

    def inside(self, scope: Scope) -> tuple[Order, Identities]:
        """What orders and names the entries in a scope."""
        if scope.inside is None:
            order = Order(self.journal, scope.path, scope.owner, self.control.on_lost)
            scope.inside = order, Identities(self.journal, scope.path, scope.owner, self._attempt.warn)
        return scope.inside

    @property
    def is_repeating(self) -> bool:
        """Whether the calling code is outside all steps, and an earlier attempt has got further."""
        return self.journal.loaded_count > 0 and self._is_outermost(self.current_scope()) and self.audit.is_behind

    def _asked(self, scope: Scope) -> _Asking:
        return _Asking(self.control, scope, is_outermost=scope is self._root)

    @contextmanager
    def _awaiting(self, scope: Scope) -> Iterator[None]:
        scope.begin_awaiting(self.control)
        try:
            yield
        finally:
            scope.end_awaiting(self.control)

    async def _begin(
        self, scope: Scope, kind: EntryKind, name: str, function: Callable[[], Any] | None = None
    ) -> tuple[Entry, Entry | None]:
        """A new entry with its path, and the stored one that has this path."""
        order, identities = self.inside(scope)
        order.enter()
        now_ms = self._now_ms()
        entry = Entry(kind, (), now_ms, seen=(*scope.seen, order.seen), elapsed_ms=now_ms - self.journal.job.started_ms)
        arguments = None if function is None else Arguments(function, scope.owner)
        stored = await identities.claim(entry, name, arguments, is_sequential=order.is_sequential)
        if kind == "step":
            scope.note_beginning(entry, entry.seen[-1])
        if stored is not None:
            entry.calls = stored.calls
            entry.replaces = stored.index if stored.released and stored.replaces is None else stored.replaces
        if self._attempt.replays_always:
            entry.site = self._attempt.site()
        if self.journal.loaded_count:
            self.audit.check_caught_up()
        return entry, stored

    async def _has_replayed(self, scope: Scope, stored: Entry) -> bool:
        """Wait until a stored outcome is due. Returns False if the handler no longer cancels what it abandoned."""
        if scope is self._root:
            await self.control.check_not_cut_off(stored)
        try:
            await self.inside(scope)[0].replay(stored)
        except asyncio.CancelledError as cancelled:
            if stored.outcome == "abandoned":
                scope.add_failure(cancelled, stored)
            raise
        self.control.check_running()
        self.audit.check_caught_up()
        return stored.outcome != "abandoned"

    def _outcome_of(self, scope: Scope, stored: Entry) -> Any:
        """Return or raise what is stored."""
        result, error, parts = self.outcomes.decode(stored, self.journal.body_of(stored))
        if stored.changed:
            self.audit.check_not_lost(stored)
        for part in parts:
            self._send_encoded(part)
        self._has_finished_step |= stored.kind == "step"
        if error is not None:
            scope.add_failure(error, stored)
            raise error
        return result

    @contextmanager
    def _abandonable(self, scope: Scope, entry: Entry) -> Iterator[None]:
        """See ``_abandon``."""
        phase = self.control.phase
        try:
            yield
        except asyncio.CancelledError as cancelled:
            self._abandon(scope, entry, phase, cancelled)
            raise

    def _abandon(self, scope: Scope, entry: Entry, phase: HandlerPhase, cancelled: asyncio.CancelledError) -> None:
        """If the handler has cancelled a step or wait that began in ``phase``, store that: a replay must not end it."""
        control = self.control
        is_by_handler = control.is_recording and control.phase is phase and not control.has_handler_ended
        if is_by_handler and entry.is_ordered:
            now_ms = self._now_ms()
            elapsed_ms = now_ms - self.journal.job.started_ms
            abandoned = replace(entry, ended_ms=now_ms, outcome="abandoned", elapsed_ms=elapsed_ms)
            self.journal.append(abandoned, self._undelivered.pop(entry.path, b""))
            self.journal.write_soon()
            self.inside(scope)[0].saw(abandoned)
            scope.add_failure(cancelled, abandoned)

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

    def release(self, error: BaseException, releasing: Releasing) -> bool:
        """The attempt has failed with this exception. Returns whether that is the failure of a step."""
        return releasing is not Releasing.NOTHING and self._release(self._root, error, releasing)

    def _release(self, scope: Scope, error: BaseException, releasing: Releasing) -> bool:
        raised = scope.raised(error)
        outages = [one.entry for one in scope.failures.values() if unavailable_in(one.error) is not None]
        entries = list(self.journal.entries.within(scope.path))
        self.journal.release(released_by(releasing, raised, entries, outages))
        return bool(raised)

    def compensation(self, error: BaseException) -> str:
        """If the job has acted on this exception, says so, and how to continue it."""
        failures, sequel = self._root.compensation(error)
        way_out = f"resume(rerun={[rerun_name_of(one) for one in failures[:4]]!r})" if failures else "resume()"
        subject = f"the failure of {label_of(failures[0])}" if failures else "a failure"
        return sequel and f"{sequel} may have compensated for {subject}. If that is harmless, use {way_out}"
