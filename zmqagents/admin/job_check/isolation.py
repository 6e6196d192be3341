"""A runtime that hosts an application's agents, but has no peers, schedules nothing and delivers nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import Any, NoReturn

from autogen_core import AgentId
from opentelemetry.trace import NoOpTracerProvider
from typing_extensions import override

from zmqagents._platform import environment
from zmqagents.admin.job_check.replay import DryRun, JobFinding
from zmqagents.config import VARIABLES, Concurrency, RuntimeConfig
from zmqagents.errors import UnsupportedError
from zmqagents.protocol.wire.frames import Operation
from zmqagents.runtime.durable.attempt.handler import current_attempt
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.jobs.client import JobClient
from zmqagents.runtime.durable.reminders import ReminderClient
from zmqagents.runtime.runtime import ZmqAgentRuntime
from zmqagents.runtime.sender import Sender
from zmqagents.state.group_commit import GroupCommit


class IsolatedRuntime(ZmqAgentRuntime):
    """Drops events, submits, signals and reminders, and refuses calls. It ignores the environment's settings."""

    def __init__(self, store: GroupCommit) -> None:
        settings: dict[str, Any] = {name: getattr(RuntimeConfig(), name) for name in VARIABLES}
        settings |= {"cluster": f"check-{environment.current.token_hex(16)}", "discovery": "none", "state": store}
        settings["drain_timeout_s"] = 0
        super().__init__(tracer_provider=NoOpTracerProvider(), **settings)
        self._sender = _NoMessages(self._lifecycle, self._registry)

    async def isolate(self) -> AttemptServices:
        """Start with the scheduler closed, before the application gets this runtime. Returns what attempts need."""
        await super().start()
        durable = await self._internals.durable()
        durable.close()
        durable.jobs.__class__, durable.reminders.__class__ = _NoJobs, _NoReminders
        return durable.executor._services  # noqa: SLF001 - the check takes the executor's place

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
        if agent not in catalog.pinned:
            self._lifecycle.require_running().handoff.drop(agent)
        catalog.states.deactivate(agent)


def _refuse(request: str) -> NoReturn:
    """End the calling job's replay, which can't go on without a response. Outside a job, raise UnsupportedError."""
    run = current_attempt.get()
    if not isinstance(run, DryRun):
        raise UnsupportedError(f"`jobs check` sends nothing, so it refuses {request}: check a setup without it")
    run.stop(JobFinding("unchecked", "call", f"the replay ends at {request} outside a step", run.site()))
    raise asyncio.CancelledError


class _NoMessages(Sender):
    @override
    async def call(self, message: Any, recipient: AgentId, *_arguments: Any, **_options: Any) -> NoReturn:
        _refuse(f"a call to {recipient}")

    @override
    async def publish(self, *_arguments: Any, **_options: Any) -> None:
        """Drop the event."""


class _NoJobs(JobClient):
    @override
    async def _submit(self, *_arguments: Any, **_options: Any) -> None:
        """Drop the job. The caller's journal has been consulted already."""

    @override
    async def _ask(self, agent: str, operation: Any, *_arguments: Any, **_options: Any) -> Any:
        if operation.code not in (Operation.SIGNAL_JOB, Operation.CANCEL_JOB):
            _refuse(f"a request about a job of {agent}")
        return True


class _NoReminders(ReminderClient):
    @override
    async def _at_home(self, *_arguments: Any, **_options: Any) -> Any:
        """Drop the request, and respond as for an agent without reminders."""
        return ()
