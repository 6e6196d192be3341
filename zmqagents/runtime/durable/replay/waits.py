"""Runs and replays the durable waits of one job attempt.

A handler can sleep, or wait for a signal, an approval or another job.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import cast

from msgspec.structs import replace

from zmqagents.errors import StoreError
from zmqagents.runtime.durable.core.entries import (
    MAX_STEPS,
    Ending,
    Entry,
    label_of,
)
from zmqagents.runtime.durable.core.handler_life import (
    CANCEL_DELIVERED,
    CANCELLED,
    WINDING_DOWN,
)
from zmqagents.runtime.durable.core.message import Payload, Wait, WaitKind
from zmqagents.runtime.durable.replay.catch_up import note_new_work
from zmqagents.runtime.durable.replay.journal import MAX_JOURNAL_BYTES, Journal
from zmqagents.runtime.durable.replay.open_waits import WaitEnd
from zmqagents.runtime.durable.replay.scopes import Scope
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.store.approvals import Approval, ApprovalAsked, Content
from zmqagents.runtime.durable.store.journal_records import GuardedWait
from zmqagents.runtime.events.storage import step_prefix
from zmqagents.runtime.serialization.failures import is_failure
from zmqagents.state.records import Write


def final_timeouts(journal: Journal, acted_on: int) -> list[Entry]:
    """Return the timed-out signal waits at the end of the journal, which a late signal can still end.

    Approvals are left out, because a late approval is not valid. So are the outcomes up to the index ``acted_on``.
    """
    if journal.mailbox is None:
        return []
    timeouts = journal.entries.final_timeouts()
    return [entry for entry in timeouts if entry.path not in journal.guarded and entry.index > acted_on]


class WaitRunner:
    """Runs or replays a handler's durable waits: for a signal, a time, an approval or another job."""

    def __init__(self, steps: StepRunner) -> None:
        self._steps = steps
        self._journal = steps.journal
        self._control = steps.control

    # -- waits -------------------------------------------------------------------------------------------------

    async def wait(
        self, kind: WaitKind, name: str, deadline_of: Callable[[int], int], asked: ApprovalAsked | None = None
    ) -> Payload | None:
        """Run or replay a sleep or a wait for a signal, and return the signal's payload, or None at the deadline.

        ``deadline_of`` maps the wait's original start to its deadline, in milliseconds.
        """
        with self._asked_to_wait(f"the wait {name!r}") as scope:
            entry, ended = await self._steps.begin(scope, kind, name)
            if asked is not None:
                self._journal.guarded.add(entry.path)
            if ended is None or not ended.has_ended or not await self._steps.has_replayed(scope, ended):
                entry = await self._open(entry, ended, deadline_of)
                with self._steps.abandonable(scope, entry):
                    if asked is None:
                        end = await self._until_end(Wait(kind, name, entry.started_ms, entry.deadline_ms), entry)
                    else:
                        end = await self._until_decided(entry, asked)
                    outcome: Ending = "timeout" if end.is_timeout and kind == "signal" else "done"
                    ended = replace(entry, ended_ms=self._journal.now_ms(), outcome=outcome, signal=end.signal)
                    # A replay would consume the same signal, so that needs no write. A timeout does, or a signal in
                    # flight could reverse it after the handler has acted on it.
                    await self._control.order.record(ended, must_write=end.is_timeout)
                    self._control.check_running()
                    await self._control.check_not_cut_off(ended)
        if ended.outcome == "timeout" and self._steps.attempt.state is not None:
            self._steps.attempt.state.mark()  # a late signal may undo it
        mailbox = self._journal.mailbox
        return None if ended.signal is None or mailbox is None else mailbox.signals[ended.signal].value

    @contextmanager
    def _asked_to_wait(self, subject: str) -> Iterator[Scope]:
        """Mark a durable wait as in progress, and yield the root scope.

        Raises RuntimeError inside a step that has not called ``allow_waits``.
        """
        innermost = scope = self._steps.current_scope()
        while scope.outer is not None and scope.on_wait is not None:
            scope.is_discarded = True
            scope.on_wait()
            scope = scope.outer
        if enclosing := step_prefix.get()() if scope is self._steps.root else scope.path[-1][0]:
            raise RuntimeError(
                f"{subject} is inside step {enclosing!r}, which could not finish while the job is suspended: wait"
                " between steps"
            )
        with self._steps.awaiting(innermost), self._steps.asked(scope):
            yield scope

    async def _open(self, entry: Entry, stored: Entry | None, deadline_of: Callable[[int], int]) -> Entry:
        """Begin a wait, or resume the ``stored`` one with its original deadline, and return its entry."""
        steps = self._steps
        if steps.root.unreached is not None:
            await steps.comparison.catch_up(
                steps.root, f"the job would wait for {label_of(entry).removeprefix('wait ')}"
            )
        await self._control.admit()
        # A job that is cleaning up, or whose handler has ended, can't suspend for a wait.
        if self._control.phase in CANCEL_DELIVERED or self._control.phase in WINDING_DOWN:
            raise asyncio.CancelledError
        if stored is not None and not stored.outcome:
            return stored
        if stored is not None and stored.outcome == "abandoned":
            entry.started_ms = stored.started_ms
            entry.deadline_ms = stored.deadline_ms
        else:
            self._journal.check_capacity(entry)
            entry.deadline_ms = deadline_of(entry.started_ms)
        entry.is_sequential = self._control.order.is_sequential
        # The job goes on from a failed step that has changed the state, so no replay runs that step again.
        state = await steps.changes.hold() if steps.changes.uncommitted else None
        self._journal.append(entry)
        if state is not None:
            steps.changes.commit(state, entry)
            await steps.flush()
        return entry

    async def _until_end(self, wait: Wait, entry: Entry) -> WaitEnd:
        with self._control.activity(-1):
            end = await self._control.waits.until_end(wait, entry)
        self._control.check_running()
        note_new_work()
        return end

    async def _until_decided(self, entry: Entry, asked: ApprovalAsked) -> WaitEnd:
        """Put an approval request into the approvers' inbox, and wait for their decision or the deadline."""
        journal, control = self._journal, self._control
        approval = asked.approval_for(journal.job, entry)
        wait = GuardedWait("signal", approval.name, entry.started_ms, entry.deadline_ms, guard=approval.guard)
        withdrawal = Write(approval.key, None, None)
        try:
            if journal.next_signal(wait) is None:
                await self._file(approval, asked.content)
            end = await self._until_end(wait, entry)
        except asyncio.CancelledError:
            # Withdraw the request only if the handler itself has cancelled the wait. It must outlast a suspension.
            if control.is_recording and control.phase not in CANCELLED:
                journal.change_request(withdrawal)
            raise
        signals = () if journal.mailbox is None else journal.mailbox.signals
        # A decision removes its request from the inbox. A timeout or an approver's early signal doesn't.
        if end.signal is None or not signals[end.signal].approval:
            journal.change_request(withdrawal)
        return end

    async def _file(self, approval: Approval, content: Content) -> None:
        """Store an approval request unless it is already stored, since an approver may be deciding it."""
        try:
            stored = await self._journal.read_request(approval.key)
        except StoreError:
            self._control.on_lost()
            raise asyncio.CancelledError from None
        if stored is None or stored.approval.id != approval.id:
            self._journal.change_request(approval.write(content, is_conditional=False))
            await self._steps.flush()

    # -- other jobs --------------------------------------------------------------------------------------------

    async def result(self, key: str, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
        """Await another job's result with ``fetch``, without suspending, and journal the outcome."""
        if self._control.phase in WINDING_DOWN or not self._control.is_recording:
            return await fetch()
        scope = self._steps.current_scope()
        with self._steps.asked(scope):
            entry, stored = await self._steps.begin(scope, "result", key)
            if stored is not None and stored.has_ended and await self._steps.has_replayed(scope, stored):
                return cast("Payload", self._steps.outcome_of(scope, stored))
            await self._control.admit()
            with self._steps.abandonable(scope, entry):
                return await self._fetch(scope, entry, fetch)

    async def wait_for_job(
        self, key: str, deadline_of: Callable[[int], int], read: Callable[[WaitEnd], Awaitable[Payload]]
    ) -> Payload:
        """Wait for another job, suspending if possible, and then journal and return the outcome of ``read``."""
        with self._asked_to_wait("wait_for_job") as scope:
            entry, stored = await self._steps.begin(scope, "result", key)
            if stored is not None and stored.has_ended and await self._steps.has_replayed(scope, stored):
                return cast("Payload", self._steps.outcome_of(scope, stored))
            entry.is_durable_wait = True
            if self._control.phase in CANCEL_DELIVERED:  # it can't suspend, so ``read`` has to wait
                return await self._fetch(scope, entry, partial(read, WaitEnd(0)))
            entry = await self._open(entry, stored, deadline_of)
            wait = Wait("job", key, entry.started_ms, entry.deadline_ms)
            with self._steps.abandonable(scope, entry):
                return await self._fetch(scope, entry, partial(read, await self._until_end(wait, entry)))

    async def _fetch(self, scope: Scope, entry: Entry, fetch: Callable[[], Awaitable[Payload]]) -> Payload:
        """Await another job's result with ``fetch``, and store the outcome if the journal has capacity."""
        control, journal = self._control, self._journal
        # Steps need the rest of the journal. Without an entry, a replay looks the job up again.
        has_capacity = journal.entries.count < MAX_STEPS and journal.entries.size_bytes < MAX_JOURNAL_BYTES // 2
        try:
            with control.activity(-1), control.awaiting_child(entry.path[-1][0]):
                payload = await fetch()
        except BaseException as error:
            if is_failure(error) and has_capacity and control.is_recording:
                await self._steps.end(scope, entry, None, error)
            raise
        if has_capacity and control.is_recording:
            await self._steps.end(scope, entry, payload, None)
        return payload
