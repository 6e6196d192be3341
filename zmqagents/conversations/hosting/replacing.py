"""Checks that ``replaces=`` undoes only the last turn, and only with ``force`` if tools have finished in it."""

from __future__ import annotations

from datetime import datetime

from zmqagents.conversations.history.transcript import Transcript
from zmqagents.conversations.hosting import answering
from zmqagents.conversations.hosting.approvers import Approvers
from zmqagents.conversations.replay.stored_steps import StoredSteps
from zmqagents.errors import JobNotFoundError, ReplaceRefusedError
from zmqagents.runtime.api.client import ZmqAgentRuntime, internals_of


async def check_replaceable(
    runtime: ZmqAgentRuntime, approvers: Approvers, transcript: Transcript, turn_id: str, *, force: bool
) -> bool:
    """Return whether replacing this turn rolls the conversation back. Raises ReplaceRefusedError."""
    agent = approvers.agent
    turns = transcript.turns
    if any(turn["id"] == turn_id for turn in turns):
        rolls_back = _check_finished_turn(transcript, turn_id, force=force)
        if not force and (
            await answering.failed_job(runtime, agent, transcript.request_ids)
            or await answering.expired_job(runtime, agent, transcript.phase)
            or await approvers.used_decisions(transcript)
        ):
            raise needs_force(turn_id)
        return rolls_back
    # It may be a job that has failed or was cancelled, and so has changed nothing.
    job = runtime.job(agent, turn_id)
    try:
        status = await job.status() if runtime.config.state is not None else None
    except JobNotFoundError:
        status = None
    if status is None or status.state not in ("failed", "cancelled"):
        raise _not_the_last(turn_id)
    if turns and status.updated is not None and datetime.fromisoformat(turns[-1]["finished"]) > status.updated:
        raise _not_the_last(turn_id)
    if not force and StoredSteps(await internals_of(runtime).journal_of(job)).has_finished_tools:
        raise needs_force(turn_id)
    return False


def _check_finished_turn(transcript: Transcript, turn_id: str, *, force: bool) -> bool:
    """Return whether replacing this finished turn rolls back ``transcript.exchange``. Raises ReplaceRefusedError."""
    for turns in (transcript.exchange, transcript.dismissed_turns):
        if any(turn["id"] == turn_id for turn in turns):
            # Release 0.3.0 noted neither a turn's size nor its tools.
            if not force and any(turn.get("tools") or "bytes" not in turn for turn in turns):
                raise needs_force(turn_id)
            return not turns[-1].get("cancelled")
    if transcript.turns and transcript.turns[-1]["id"] == turn_id:
        raise ReplaceRefusedError(
            f"turn {turn_id!r} can't be replaced, because the state before it is not stored: it ran on zmqagents 0.3.0,"
            " or the state was migrated since, or is near its size limit"
        )
    raise _not_the_last(turn_id)


def needs_force(turn_id: str) -> ReplaceRefusedError:
    """Return the error for replacing a turn in which tools have finished."""
    return ReplaceRefusedError(
        f"tools have finished in turn {turn_id!r}, and the model would forget and might repeat them: pass force=True"
    )


def _not_the_last(turn_id: str) -> ReplaceRefusedError:
    """Return the error for replacing an earlier or unknown turn."""
    return ReplaceRefusedError(f"only the last turn can be replaced, and that is not {turn_id!r}")
