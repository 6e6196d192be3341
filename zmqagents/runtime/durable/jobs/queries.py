"""Signals, listings and details of jobs: the operations of the feature ``steps`` (SPEC.md section 8.4.7)."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable, Sequence
from contextlib import suppress
from types import NoneType
from typing import Generic, TypeVar

import msgspec
from msgspec import Struct

from zmqagents.errors import ZmqAgentsError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.durable.codec import Codec
from zmqagents.runtime.durable.message import DurableMessage, JobState, Kind, Payload, decode_body, key_of, prefix_of
from zmqagents.runtime.durable.scheduler.executor import CHECK_SIGNALS
from zmqagents.runtime.durable.scheduler.scheduler import Scheduler
from zmqagents.runtime.durable.steps.records import Signal, not_found, read_history, store_signal
from zmqagents.runtime.durable.storage import MessageStore
from zmqagents.runtime.operations import UNREACHABLE, Operations, OperationSpec

T = TypeVar("T")

NOTIFY_S = 1.0  # the longest that a signal's sender waits for a busy runner to be notified
MAX_LISTED = 10_000


class SignalRequest(Struct):
    """The argument of SIGNAL_JOB."""

    agent: AgentKey
    id: str
    signal: Signal


class DetailsRequest(Struct, omit_defaults=True):
    """The argument of JOB_MESSAGE and JOB_STEPS."""

    agent: AgentKey
    id: str
    skip: int = 0
    """How many steps the caller has."""


class ListRequest(Struct, omit_defaults=True):
    """The argument of LIST_JOBS."""

    agent: AgentKey
    limit: int
    states: tuple[JobState, ...] | None = None
    before: tuple[int, str] | None = None
    """The ``created_us`` and the id of the last job that the caller has."""
    prefix: bool = False
    """Whether to list the jobs of all agents whose ids start with ``agent``."""


class StepReport(Struct):
    """A finished step."""

    name: str
    started_ms: int
    ended_ms: int
    result: Payload


class Listing(Struct, Generic[T]):
    """As many items as fit into a response."""

    items: list[T]
    has_more: bool


SIGNAL_JOB = OperationSpec[SignalRequest, None](Operation.SIGNAL_JOB, SignalRequest, NoneType, background=True)
JOB_MESSAGE = OperationSpec[DetailsRequest, Payload](Operation.JOB_MESSAGE, DetailsRequest, Payload, background=True)
JOB_STEPS = OperationSpec[DetailsRequest, Listing[StepReport]](
    Operation.JOB_STEPS, DetailsRequest, Listing[StepReport], background=True
)
LIST_JOBS = OperationSpec[ListRequest, Listing[DurableMessage]](
    Operation.LIST_JOBS, ListRequest, Listing[DurableMessage], background=True
)


class JobQueries:
    """Serves these operations, as ``JobServer`` does the others. ``records`` raises StateError without a store."""

    def __init__(
        self, operations: Operations, scheduler: Scheduler, codec: Codec, records: Callable[[], MessageStore]
    ) -> None:
        self._operations = operations
        self._scheduler = scheduler
        self._codec = codec
        self._records = records
        operations.serve(SIGNAL_JOB, self._signal)
        operations.serve(JOB_MESSAGE, self._message)
        operations.serve(JOB_STEPS, self._steps)
        operations.serve(LIST_JOBS, self._list)

    async def _signal(self, request: SignalRequest) -> None:
        records = self._records()
        if self._scheduler.is_home(request.agent):
            self._codec.decode(request.signal.value, response=True)  # the sender gets the error, instead of the job
        job = await store_signal(records, key_of(request.agent, Kind.JOB, request.id), request.signal)
        if job.state == "running":
            with suppress(asyncio.TimeoutError, ZmqAgentsError, *UNREACHABLE):  # a wait also polls
                await self._operations.ask(job.runner, CHECK_SIGNALS, job.key, timeout_s=NOTIFY_S)
        elif job.status == "queued" and job.has_steps:
            await self._scheduler.announce(records, job)

    async def _get(self, request: DetailsRequest) -> DurableMessage:
        key = key_of(request.agent, Kind.JOB, request.id)
        if (job := await self._records().get(key)) is None:
            raise not_found(key)
        return job

    async def _message(self, request: DetailsRequest) -> Payload:
        return decode_body((await self._get(request)).body or b"").message

    async def _steps(self, request: DetailsRequest) -> Listing[StepReport]:
        history = await read_history(self._records().store, await self._get(request))
        steps = [
            StepReport(entry.name, entry.started_ms, entry.ended_ms, result)
            for entry, result in history.entries
            if entry.kind == "step" and result is not None
        ]
        steps.sort(key=lambda one: one.ended_ms)  # so that steps which finish between two requests come last
        return self._fitting(steps[request.skip :], MAX_LISTED)

    async def _list(self, request: ListRequest) -> Listing[DurableMessage]:
        """Reads the headers of all of the agent's jobs: an index by time would cost every job another write."""
        limit, states, before = min(request.limit, MAX_LISTED), request.states, request.before
        newest: list[DurableMessage] = []
        start = prefix_of(request.agent)[:-1] if request.prefix else key_of(request.agent, Kind.JOB, "")
        async for page in self._records().with_prefix(start):
            newest += (
                job
                for job in page
                if job.kind is Kind.JOB
                and (states is None or job.status in states)
                and (before is None or rank_of(job) < before)
            )
            if len(newest) > 2 * limit:
                newest = heapq.nlargest(limit + 1, newest, key=rank_of)
        return self._fitting(sorted(newest, key=rank_of, reverse=True), limit)

    def _fitting(self, items: Sequence[T], limit: int) -> Listing[T]:
        fitting: list[T] = []
        remaining_bytes = self._codec.max_bytes
        for item in items[:limit]:
            remaining_bytes -= len(msgspec.json.encode(item))
            if fitting and remaining_bytes < 0:
                break
            fitting.append(item)
        return Listing(fitting, len(fitting) < len(items))


def rank_of(job: DurableMessage) -> tuple[int, str]:
    """Its place among its agent's jobs, the newest being the greatest."""
    return job.created_us, job.id
