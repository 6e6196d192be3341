"""Returns a quick job's result in the response to its submission, which saves a round trip.

A job is *quick* if its handler returns without waiting for anything. The agent's home then delays the response until
the result is committed. The delay applies only to submitters that are expected to await the result immediately, and so
lose no time. Other submitters get their response as soon as the job is stored.

This is only an optimization: if the response has no result, the submitter sends a separate request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from functools import partial
from typing import Any, TypeAlias

from zmqagents.protocol.wire.ids import AgentKey, agent_type_of
from zmqagents.runtime.durable.core.message import DurableMessage
from zmqagents.runtime.durable.scheduler.insertion import Insertion
from zmqagents.runtime.durable.scheduler.watchers import Watcher, Watchers
from zmqagents.runtime.operations.requests import Responder

_Held: TypeAlias = dict[Responder[Any], Watcher]
"""The watcher of each submission whose response is being delayed."""

HOLD_S = 0.25  # the job is stored, so its submitter must not wait for a store that has stalled since
MIN_TIMEOUT_S = 10 * HOLD_S  # a submission that has less time is not held
MAX_BODY_BYTES = 8 << 10  # a larger result would delay the other responses of its poll
MIN_PAYLOAD_BYTES = 256 << 10  # under a lower limit, the report might not fit, and so fail a successful submission


class HeldResponses[T]:
    """Briefly delays the response to a job submission, in order to include the job's result."""

    def __init__(self, watchers: Watchers, report_of: Callable[[DurableMessage], T]) -> None:
        self._watchers = watchers
        self._report_of = report_of
        self._loop = asyncio.get_running_loop()
        self._context = Context()
        self._inserted: list[tuple[Insertion, Responder[T | None]]] = []

    def add(self, insertion: Insertion, responder: Responder[T | None]) -> None:
        """Respond to a stored job's submission, waiting up to ``HOLD_S`` for its result if the job is quick."""
        if not self._inserted:  # the attempts resume in this iteration of the event loop
            self._loop.call_soon(self._hold_quick_jobs, context=self._context)
        self._inserted.append((insertion, responder))

    def _hold_quick_jobs(self) -> None:
        inserted, self._inserted = self._inserted, []
        held: _Held = {}
        for insertion, responder in inserted:
            if insertion.has_returned:
                job = insertion.job
                held[responder] = self._watchers.add(job.agent, job.key, partial(self._respond, held, responder))
            else:
                responder.respond(None)
        if held:
            self._loop.call_later(HOLD_S, self._release, held)

    def _release(self, held: _Held) -> None:
        for watcher in list(held.values()):
            self._watchers.notify_one(watcher, None)

    def _respond(self, held: _Held, responder: Responder[T | None], job: DurableMessage | None) -> None:
        del held[responder]
        responder.respond(self._report_of(job) if job is not None and _has_small_result(job) else None)


def _has_small_result(job: DurableMessage) -> bool:
    """Return whether the job has succeeded with a result small enough for the submission's response."""
    # Even after the handler has returned, the commit may fail or the job may be cancelled.
    return job.status == "succeeded" and job.body is not None and len(job.body) <= MAX_BODY_BYTES


class LatestSubmission[T]:
    """Remembers the last job that this process submitted, and any result that came with the response.

    Both last for one loop iteration, since a longer-lived cache could return a deleted job's result.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._context = Context()
        self._job: tuple[AgentKey, str] | None = None
        self._report: T | None = None
        self._awaited_type = ""

    def wants_result(self, agent: AgentKey) -> bool:
        """Predict that the result is awaited at once, if that of the previous job was and it went to the same type."""
        return agent_type_of(agent) == self._awaited_type

    def accepted(self, agent: AgentKey, job_id: str, report: T | None) -> None:
        """Remember a submitted job and its result, if any, until the next loop iteration."""
        if self._job is None:
            self._loop.call_soon(self._expire, context=self._context)
        self._job = agent, job_id
        self._report = report
        self._awaited_type = ""

    def result_of(self, agent: AgentKey, job_id: str) -> T | None:
        """Return the job's result if it came with the latest submission, and note that it was awaited at once."""
        if self._job != (agent, job_id):
            return None
        self._awaited_type = agent_type_of(agent)
        return self._report

    def _expire(self) -> None:
        self._job = self._report = None
