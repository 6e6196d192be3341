"""A runtime that hosts an application's agents, but has no peers, schedules nothing and delivers nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn, override

from autogen_core import AgentId
from opentelemetry.trace import NoOpTracerProvider

from zmqagents._platform import environment
from zmqagents.config import VARIABLES, Concurrency, RuntimeConfig
from zmqagents.errors import UnsupportedError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.calls.client import Call
from zmqagents.runtime.durable.attempt.handler import current_attempt, current_steps
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.jobs.server import JobRequest
from zmqagents.runtime.durable.reminders import Reminder, ReminderClient, Timing
from zmqagents.runtime.durable.replay.operations import JobOperations, new_id
from zmqagents.runtime.durable.service import DurableService
from zmqagents.runtime.durable.store.storage import clock_of
from zmqagents.runtime.durable.wiring import Core, wire_durable
from zmqagents.runtime.job_check.replay import DryRun
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.sender import Sender
from zmqagents.state.group_commit import GroupCommit


class IsolatedRuntime(ZmqAgentRuntime):
    """Drops events, submits, signals and reminders, and refuses calls. It ignores the environment's settings."""

    def __init__(self, store: GroupCommit) -> None:
        settings: dict[str, Any] = {name: getattr(RuntimeConfig(), name) for name in VARIABLES}
        settings |= {"cluster": f"check-{environment.current.token_hex(16)}", "discovery": "none", "state": store}
        settings["drain_timeout_s"] = 0
        store.is_visit = True
        super().__init__(tracer_provider=NoOpTracerProvider(), **settings)
        self._sender = _NoMessages(self._lifecycle, self._registry)
        self._registry.wire_durable = _wire_without_requests

    async def isolate(self) -> AttemptServices:
        """Start with the scheduler closed, before the application gets this runtime. Returns what attempts need."""
        await super().start()
        durable = await self._internals.durable()
        durable.close()
        return durable.executor.services

    @override
    def start(self) -> Awaitable[None]:
        """Do nothing, since ``isolate`` has started the runtime."""
        return asyncio.gather()  # type: ignore[return-value]  # it is done, and need not be awaited

    @override
    async def wait_for_agents(self, *_arguments: Any, **_options: Any) -> None:
        """Return at once, since no other host will come."""

    def lift_limits(self) -> None:
        """Drop all concurrency limits but ``per_agent=1``, which decides whether a job's changes are rolled back."""
        for limits in self._registry.limits.values():
            limits.concurrency = Concurrency(per_agent=1 if limits.concurrency.per_agent == 1 else None)

    def hosts(self, agent_type: str) -> bool:
        """Return whether the application has registered this type."""
        return agent_type in self._lifecycle.hosted_types

    def is_serial(self, agent: str) -> bool:
        """Return whether the agent handles one message at a time."""
        return self._lifecycle.require_running().limiter.is_serial(agent)

    def unload(self, agent: str) -> None:
        """Free the agent's instance. A registered instance stays, and loads its state again."""
        catalog = self._registry.catalog
        if agent not in catalog.registered_instances:
            self._lifecycle.require_running().handoff.drop(agent)
        catalog.states.deactivate(agent)


def _wire_without_requests(core: Core) -> DurableService:
    """Build the usual durable work, but with clients for jobs and reminders that send nothing."""
    durable = wire_durable(core)
    jobs = _NoJobs(
        core.view,
        core.operations,
        core.long_polls,
        durable.jobs.codec,
        core.limiter,
        feeds=durable.jobs.feeds,
        interventions=core.interventions,
        telemetry=core.telemetry,
        has_store=True,
        timeout_s=None,
    )
    clock = clock_of(core.store)
    reminders = _NoReminders(core.config, core.payloads, core.view, core.operations, core.telemetry, clock)
    return replace(durable, jobs=jobs, reminders=reminders)


async def _refuse(request: str) -> NoReturn:
    """End the calling job's replay, which can't go on without a response. Outside a job, raise UnsupportedError."""
    run = current_attempt.get()
    if not isinstance(run, DryRun):
        raise UnsupportedError(f"`jobs check` sends nothing, so it refuses {request}: check a setup without it")
    await run.hold(request)


class _NoMessages(Sender):
    """Replays a job's recorded calls and events as usual. All others take the queued path, which ends here."""

    @override
    def _direct(self) -> None:
        return None

    @override
    async def _call_queued(self, call: Call) -> NoReturn:
        await _refuse(f"a call to {call.recipient}")

    @override
    async def _publish_queued(self, *_arguments: Any, **_options: Any) -> None:
        """Drop the event."""


class _NoJobs(JobClient):
    @override
    async def submit(
        self, message: Any, recipient: AgentId, job_id: str | None, *_arguments: Any, **_options: Any
    ) -> str:
        """Match the submit to the calling job's journal, and drop it."""
        if (steps := current_steps()) is None:
            return job_id or new_id()
        digest = self.digest_of(message) if job_id is None else b""
        return await JobOperations(steps).submit(str(recipient), job_id, digest, partial(asyncio.sleep, 0))

    @override
    async def at_home(self, agent: str, operation: Any, request: Any) -> Any:
        if operation.code not in (Operation.SIGNAL_JOB, Operation.CANCEL_JOB):
            await _refuse(f"a request about a job of {agent}")
        return True

    @override
    async def follow(self, request: JobRequest) -> NoReturn:
        await _refuse(f"a request about a job of {request.agent}")


class _NoReminders(ReminderClient):
    """Drops requests, and responds as for an agent without reminders."""

    @override
    async def add(self, agent: str, message: Any, timing: Timing, name: str | None) -> str:
        return name or self._default_name(message, timing)

    @override
    async def cancel(self, agent: str, name: str) -> bool:
        return False

    @override
    async def of(self, agent: str) -> list[Reminder]:
        return []
