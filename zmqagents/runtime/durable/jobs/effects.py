"""Hooks that the runtime calls when a job's handler has a side effect: a call, an event or a reminder."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any

from msgspec.structs import replace

from zmqagents.runtime.calls.client import Call
from zmqagents.runtime.durable.attempt.handler import current_attempt
from zmqagents.runtime.durable.core.warnings import WarningKind
from zmqagents.runtime.durable.replay.scopes import CallInStep


def refuse_while_suspending() -> None:
    """Raise CancelledError if the current job is being suspended.

    Also raise if the job is being interrupted for a hand-over or a shutdown. In all three cases the handler is
    cancelled, but the job continues later. Call this before a side effect, to stop clean-up code from acting as if the
    job itself had been cancelled.
    """
    if (attempt := current_attempt.get()) is not None and attempt.will_continue():
        raise asyncio.CancelledError


def warn_if_repeated(what: str) -> None:
    """Add a warning to the current job if a replay is repeating a side effect.

    Call this for effects that the journal doesn't store. ``what`` describes the effect in the warning. Even without a
    warning, the job's ``StepRunner`` is told about the effect. Outside a job, this function does nothing.
    """
    attempt = current_attempt.get()
    if attempt is None or attempt.steps is None or not attempt.runs_this_code():
        return
    if attempt.steps.is_repeating:
        attempt.warn(WarningKind.REPEATED_EFFECT, what)
    attempt.steps.note_unrecorded_effect()


def as_call_of_job(call: Call, work: Coroutine[Any, Any, Any], *, needs_id: bool) -> Coroutine[Any, Any, Any]:
    """Register an outgoing agent call with the current job, if there is one.

    ``work`` is the coroutine that sends the call. Await the returned coroutine in its place.

    If ``needs_id`` is True, a call inside a step gets a reproducible message id. The recipient can then deduplicate the
    call if the step runs again; see ``replay/scopes.py``.
    """
    attempt = current_attempt.get()
    if attempt is None or attempt.steps is None or not attempt.runs_this_code():
        return work
    steps = attempt.steps
    scope = steps.current_scope()
    # Outside a step nothing records the call, so every replay sends it again.
    if scope.entry is None or scope.has_ended:
        if attempt.will_continue():
            attempt.warn(WarningKind.EFFECT_OF_SUSPENSION, f"a call to {call.key}")
        elif steps.is_repeating:
            attempt.warn(WarningKind.REPEATED_EFFECT, f"a call to {call.key}")
        steps.note_unrecorded_effect()
        return work
    # This call may undo an earlier call of the step, as in ``finally``. That call's stored response would then be
    # stale.
    if scope.calls:
        scope.handled_at_call = sys.exc_info()[1] or scope.handled_at_call
        if attempt.is_interrupted():
            steps.audit.record_stale_calls(scope.entry)
    if not needs_id or attempt.is_interrupted():
        return work
    step_call, is_repeat = scope.new_call(scope.entry, call.key, call.message)
    if is_repeat:
        steps.audit.record_stale_calls(scope.entry)
    steps.audit.check_not_expired(scope, scope.entry, step_call)
    steps.audit.record_call(scope, scope.entry, step_call, type(call.message))
    call.message_id = step_call.message_id
    return _tracked(call, work, step_call, steps.journal.now_ms())


async def _tracked(call: Call, work: Coroutine[Any, Any, Any], step_call: CallInStep, now_ms: int) -> Any:
    """Await the response to an agent call that a step has made, and return the response.

    ``work`` is the coroutine that sends ``call``. The in-memory object ``step_call`` is updated with the send time
    (``now_ms``) and with how the call ended.
    """
    earlier = step_call.round
    step_call.round = replace(earlier, sent_ms=earlier.sent_ms or now_ms)
    try:
        response = await work
    except BaseException as error:
        step_call.has_outcome = call.has_raised
        step_call.error = error
        if getattr(error, "executed", None) is False:
            step_call.round = earlier
        raise
    step_call.has_outcome = True
    return response
