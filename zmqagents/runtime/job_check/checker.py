"""Reads a store's unfinished jobs a page at a time, replays each on a private copy, and groups the findings."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from msgspec.structs import replace

from zmqagents._text import abridged
from zmqagents.errors import SerializationError
from zmqagents.protocol.wire.ids import agent_type_of
from zmqagents.runtime.durable.attempt.record import AttemptServices
from zmqagents.runtime.durable.core.life_cycle import allows, apply
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.core.transitions import Interrupted, Woken
from zmqagents.runtime.durable.introspection import Site
from zmqagents.runtime.durable.store.journal_records import read_journal
from zmqagents.runtime.durable.store.storage import PAGE, MessageStore, by_prefix, message_of, required_body_of
from zmqagents.runtime.job_check.isolation import IsolatedRuntime
from zmqagents.runtime.job_check.replay import DryRun, JobFinding, Level, has_something_to_replay
from zmqagents.runtime.schema import BACKLOG, BLOCKED, MAILBOX, MESSAGE, PENDING, journal_of, split_key
from zmqagents.state.damage import DamagedRecordError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.store import Change

PAGE_JOBS = 64  # replayed concurrently, so that the pauses of their replays overlap
MAX_TEXT_CHARS = 600
_COUNTED_AS = {"error": "broken", "note": "passed", "unchecked": "unchecked"}

_GroupKey: TypeAlias = tuple[str, Level, str, Site | None, bool]
"""An agent type, the level, kind and line of a finding, and whether the job is blocked already."""


@dataclass
class Group:
    """The jobs of one agent type with the same kind of finding at the same line. ``text`` is that of the first."""

    level: Level
    kind: str
    text: str
    file: str | None
    line: int | None
    agent: str
    job_id: str
    is_rollback: bool
    count: int = 0


class JobChecker:
    """Checks the jobs in ``source``, which it only reads, by replaying copies in the store of ``runtime``."""

    def __init__(
        self,
        source: GroupCommit,
        runtime: IsolatedRuntime,
        services: AttemptServices,
        timeout_s: float,
        *,
        conversation_class: type,
    ) -> None:
        self._source, self._copy = source, services.states.store
        self._runtime, self._services = runtime, services
        self._conversation_class = conversation_class
        self._timeout_s = timeout_s
        self.groups: dict[_GroupKey, Group] = {}
        self.counts = Counter(passed=0, broken=0, unchecked=0)
        """How many jobs have passed, would be stopped, or were not fully checked."""

    async def run(self, prefix: str, advance: Callable[[int], None]) -> None:
        """Check the jobs of the agents whose ids have this prefix, and report progress to ``advance``."""
        self._runtime.lift_limits()
        async for page in by_prefix(self._source.list_records, MESSAGE.of_agents(prefix), PAGE_JOBS):
            by_agent: dict[str, list[str]] = {}
            for record in filter(_is_unfinished_job, page):
                by_agent.setdefault(split_key(record.key)[0], []).append(record.key)
            await asyncio.gather(*(self._check_agent(agent, keys, advance) for agent, keys in by_agent.items()))

    async def _check_agent(self, agent: str, keys: list[str], advance: Callable[[int], None]) -> None:
        for state in await self._source.rows(agent, "", 1):
            if state.key == agent:
                [row] = await self._copy.claim([agent])
                await self._copy.commit([Change(agent, row.version, state.value)])
        # A job's time limit must not run while it waits for its agent's lock.
        for batch in [[key] for key in keys] if self._runtime.is_serial(agent) else [keys]:
            await asyncio.gather(*map(self._check_job, batch))
            advance(len(batch))
        self._runtime.unload(agent)
        await self._copy.forget([agent])

    async def _check_job(self, key: str) -> None:
        [record] = await self._source.get_records([key])
        if record is None or not _is_unfinished_job(record):  # it has finished since it was listed
            return
        job = message_of(record)
        try:
            if job is None:
                raise DamagedRecordError.of(record.key)
            finding = self._obstacle_to(job) or await self._replay(job)
        except DamagedRecordError as error:
            finding = JobFinding("unchecked", "damaged", f"the job can't be read: {error}")
        if finding is None:
            self.counts["passed"] += 1
            return
        self.counts[_COUNTED_AS[finding.level]] += 1
        agent, _, job_id = split_key(key)
        file, line = finding.site or (None, None)
        group = Group(
            level=finding.level,
            kind=finding.kind,
            text=abridged(finding.text, MAX_TEXT_CHARS),
            file=file,
            line=line,
            agent=agent,
            job_id=job_id,
            is_rollback=finding.is_rollback,
        )
        is_stopped = job is not None and job.is_stopped
        group_key = agent_type_of(agent), finding.level, finding.kind, finding.site, is_stopped
        self.groups.setdefault(group_key, group).count += 1

    def _obstacle_to(self, job: DurableMessage) -> JobFinding | None:
        """Return why the job's handler can't be started, if anything prevents that."""
        agent_type = agent_type_of(job.agent)
        if not self._runtime.hosts(agent_type):
            return JobFinding("unchecked", "not_hosted", f"the setup registers no agent type {agent_type!r}")
        if issubclass(self._services.class_of(job.agent) or object, self._conversation_class):
            return JobFinding("unchecked", "turn", "the job is a turn of a hosted agent")
        if self._services.announcements.is_unhandled(job.agent, job.type_name):
            return JobFinding("error", "no_handler", f"{agent_type!r} has no handler for {job.type_name!r}")
        try:
            self._services.codec.decode(required_body_of(job).message)
        except SerializationError as error:
            return JobFinding("error", "unreadable", f"the job's message doesn't load: {error}")
        return None

    async def _read_journal(self, job: DurableMessage) -> list[StoredRecord]:
        """Return the records of the job's entries, and then its mailbox, which has every signal that they name."""
        prefix = journal_of(job.key)
        keys = [f"{prefix}{name}" for name in (*range(job.entries), MAILBOX)]
        pages = [await self._source.get_records(keys[start : start + PAGE]) for start in range(0, len(keys), PAGE)]
        return [record for page in pages for record in page if record is not None]

    async def _replay(self, job: DurableMessage) -> JobFinding | None:
        """Make a dry run on a copy of the job, and return its finding, if any. Raises DamagedRecordError."""
        if job.is_cleaning_up or not job.entries:  # a cancelled job's clean-up goes on despite a difference
            return None
        journal = await self._read_journal(job)
        storage, finding = MessageStore(self._copy), None
        await self._copy.transact([Transaction([Write(record.key, None, record) for record in journal])])
        if has_something_to_replay(entry for entry, _ in (await read_journal(self._copy, job))[0]):
            if job.is_running:
                job = apply(job, Interrupted(), now_ms=self._copy.now_ms()).message
            if job.waits and allows(job, Woken):
                job = apply(job, Woken(), now_ms=self._copy.now_ms()).message
            # It starts at once and outside the quarantine, and has only the check's time limit.
            job = await storage.put(replace(job, crashes=0, attempt_timeout_ms=0))
            finding = await DryRun(self._services, storage, job, timeout_s=self._timeout_s).run()
            self._services.parts.drop(job.key)
        await storage.delete([job.key, *(record.key for record in journal)])
        return finding


def _is_unfinished_job(record: StoredRecord) -> bool:
    is_pending = any(queue.matches(record.queue) for queue in (PENDING, BLOCKED, BACKLOG))
    return is_pending and split_key(record.key)[1] == Kind.JOB.value
