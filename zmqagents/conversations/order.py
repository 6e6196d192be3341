"""Keeps the turns of a conversation in order across retries.

The runtime starts an agent's jobs in order, but a job that waits for a retry doesn't hold back later ones. So a turn
first looks for an earlier one that has started and is unfinished. If there is one, a job is postponed until that one
signals, and a call returns its id to the caller, which waits for it.

An attempt that doesn't succeed ends its agent's ``TurnOrder``. So once that has seen no such turn, there is none for as
long as it lasts, and most turns list nothing.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import datetime
from typing import Final, cast

from autogen_core import AgentId

from zmqagents._platform import environment
from zmqagents.errors import JobError
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.current_job import postpone
from zmqagents.runtime.api.jobs import Job, JobStatus
from zmqagents.runtime.api.replay import GO_AHEAD

UNFINISHED: Final = ("queued", "running", "waiting")

_STOP_PREFIX = "keep the turn of "
_STOP_ID = re.compile(_STOP_PREFIX + r"(\d{4}-\d\d-\d\dT[\d:.]{15}\+00:00) [0-9a-f]{8}")
_MIN_WAIT_S, _MAX_WAIT_S = 0.5, 30.0  # between checks without a signal, as after the earlier turn became a dead letter


def stop_id(turn: JobStatus) -> str:
    """Return an id for the job that keeps this turn. It gives that job the turn's position in the order."""
    return f"{_STOP_PREFIX}{turn.submitted.isoformat(timespec='microseconds')} {environment.current.token_hex(4)}"


def is_turn(job: Job) -> bool:
    """Return whether a conversation's job is a turn, rather than the job that keeps a stopped one."""
    return _STOP_ID.fullmatch(job.id) is None


def is_unfinished(job: Job) -> bool:
    """Return whether a job was queued, running or waiting when it was listed."""
    return _status(job).state in UNFINISHED


async def jobs_in_line(runtime: ZmqAgentRuntime, agent: AgentId) -> list[Job]:
    """Return the unfinished jobs that later ones wait for, in order: turns that have had an attempt, and stops."""
    jobs = [job async for job in runtime.jobs(agent, state=UNFINISHED)][::-1]
    return sorted((job for job in jobs if not is_turn(job) or _status(job).started is not None), key=_position)


def _position(job: Job) -> tuple[datetime, bool]:
    """Return a job's sort key. A stop comes just before the turn that it cancels."""
    stop = _STOP_ID.fullmatch(job.id)
    return (_status(job).submitted, True) if stop is None else (datetime.fromisoformat(stop[1]), False)


def _status(job: Job) -> JobStatus:
    return cast("JobStatus", job.listed_status)  # only listed jobs get here


async def wake(jobs: list[Job]) -> None:
    """Signal the first of these jobs to check whether it is next, once any running turn has ended."""
    for job in jobs[:1]:
        if _status(job).started is not None:  # else it is a stop that is due anyway
            with suppress(JobError):  # it has just been cancelled
                await job.signal(GO_AHEAD, signal_id=environment.current.token_hex(16))  # no replay may skip it


class TurnOrder:
    """The order of turns, as one activation of a conversation knows it."""

    def __init__(self) -> None:
        self._is_clear = False
        self.has_looked_back = False
        """Whether a turn has looked for a job that has ended without a note; see ``hosting/keeper.py``."""

    async def ahead_of_call(self, runtime: ZmqAgentRuntime, agent: AgentId) -> str:
        """Return the id of the turn that a call has to wait for; empty if there is none."""
        if self._is_clear or runtime.config.state is None:
            return ""
        jobs = await jobs_in_line(runtime, agent)
        self._is_clear = not jobs
        return jobs[-1].id if jobs else ""

    async def wait_as_job(self, runtime: ZmqAgentRuntime, agent: AgentId, job_id: str) -> None:
        """Postpone the running job if an earlier turn is unfinished."""
        if self._is_clear:
            return
        jobs = await jobs_in_line(runtime, agent)
        own = next((job.listed_status for job in jobs[1:] if job.id == job_id), None)
        if own is None:  # this job is the first; the next one starts once it has ended
            self._is_clear = len(jobs) <= 1
            await wake(jobs[1:])
            return
        age_s = environment.current.wall_us() / 1e6 - own.submitted.timestamp()
        await postpone(min(max(age_s / 2, _MIN_WAIT_S), _MAX_WAIT_S))
