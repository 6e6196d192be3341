"""Gives a step's calls their message ids, and stops a step that runs again if a callee could apply a call twice.

A persisted callee recognizes a repeated call by its id (``scopes.py``). That fails if the message has changed, or if
the callee has forgotten the call. Any other callee handles every call, as the manual says of an interrupted step.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any

from msgspec.structs import replace

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.protocol.wire.records import IN_MEMORY
from zmqagents.runtime.calls.client import Call
from zmqagents.runtime.dispatch.deduplication import refuses_retry
from zmqagents.runtime.durable.core.differences import DifferenceKind
from zmqagents.runtime.durable.core.entries import CallRound, Entry, label_of
from zmqagents.runtime.durable.replay.scopes import CallInStep, Scope
from zmqagents.runtime.durable.replay.steps import StepRunner
from zmqagents.runtime.durable.replay.unreached import PATIENCE_S, TICK_S
from zmqagents.state.store import OUTCOMES_KEPT_S


def note_clean_up(steps: StepRunner, scope: Scope, step: Entry) -> None:
    """Note that a step's further call may undo an earlier one, as in ``finally``, whose response would be stale."""
    scope.handled_at_call = sys.exception() or scope.handled_at_call
    if steps.attempt.is_interrupted() and not step.has_stale_calls:
        step.has_stale_calls = True
        _store_calls(steps, step, {})


async def call_in_step(steps: StepRunner, scope: Scope, step: Entry, call: Call, work: Coroutine[Any, Any, Any]) -> Any:
    """Give a call its id, await ``work``, and note in the scope when it was sent and how it ended."""
    step_call = scope.new_call(step, call.key, call.message, steps.notes.numbers)
    if step.calls and _may_persist(steps, call.key):
        try:
            await _check_repeat(steps, scope, step, step_call, call.key)
        except BaseException:
            work.close()
            raise
    scope.calls.append(step_call)
    earlier = step_call.round
    step_call.round = replace(earlier, sent_ms=earlier.sent_ms or steps.journal.now_ms())
    # The first call with each subject suffices to notice a changed message, unless they may come in another order.
    is_concurrent = asyncio.current_task() is not scope.owner
    if (is_concurrent or earlier.subject not in scope.called_with) and steps.control.is_recording:
        scope.called_with.add(earlier.subject)
        # Don't await the write: delaying the call would let events that the step publishes later arrive before it.
        _store_calls(steps, step, {step_call.name: step_call.round})
    call.message_id = step_call.message_id
    try:
        response = await work
    except BaseException as error:
        step_call.has_outcome = call.has_raised and not refuses_retry(error)
        step_call.error = error
        if getattr(error, "executed", None) is False:
            step_call.round = earlier
        raise
    step_call.has_outcome = True
    return response


def _may_persist(steps: StepRunner, callee: AgentKey) -> bool:
    hosts = steps.attempt.view.hosts(agent_type_of(callee)).values()
    return not hosts or any(hosted.store not in ("", IN_MEMORY) for hosted in hosts)


async def _check_repeat(steps: StepRunner, scope: Scope, step: Entry, call: CallInStep, callee: AgentKey) -> None:
    """Stop the job if an earlier run of the step has sent this call in a way that the callee won't recognize."""
    rounds = step.calls or {}
    if call.name not in rounds and asyncio.current_task() is not scope.owner:
        # A slower task may be about to repeat that call, while this one was never sent.
        for _ in range(round(PATIENCE_S / TICK_S)):
            if not _replaced_by(scope, rounds, call):
                break
            await asyncio.sleep(TICK_S)
    if call.name not in rounds and (replaced := _replaced_by(scope, rounds, call)):
        text = f"{label_of(step)} would send {callee} another message"
        await steps.settle_difference(text, DifferenceKind.CALL)
        rounds[replaced] = replace(rounds[replaced], sent_ms=0)
    elif step.has_stale_calls and call.round.sent_ms:
        if await steps.settle_difference(label_of(step), DifferenceKind.RESPONSES) == "run":
            call.round = CallRound(call.round.number + 1, subject=call.round.subject)
    elif call.round.sent_ms and steps.journal.now_ms() - call.round.sent_ms > OUTCOMES_KEPT_S * 1_000:
        await steps.settle_difference(f"{label_of(step)} was cut off in a call to {callee}", DifferenceKind.EXPIRED)
        call.round = replace(call.round, sent_ms=0)


def _replaced_by(scope: Scope, rounds: dict[str, CallRound], call: CallInStep) -> str:
    """Return the name of an earlier call that may have been applied, and in whose place this one would be sent."""
    repeated = {earlier.name for earlier in scope.calls}
    for name, sent in rounds.items():
        # Up to release 0.13.0, a call had no subject. Then only the step's first call can be told.
        is_alike = sent.subject == call.round.subject or not (sent.subject or repeated or scope.replay_scope())
        if sent.sent_ms and is_alike and name not in repeated:
            return name
    return ""


def _store_calls(steps: StepRunner, step: Entry, sent: dict[str, CallRound]) -> None:
    journal = steps.journal
    stored = journal.entries.find("step", step.path)
    if stored is None:
        journal.append(replace(step, calls=sent))
    else:
        stored.calls = (stored.calls or {}) | sent
        stored.has_stale_calls = step.has_stale_calls
        journal.amend(stored)
    if steps.control.is_recording:  # else the write that ends the attempt has it
        journal.write_soon(at_once=True)
