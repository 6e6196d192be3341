"""Reads a store's unfinished jobs a page at a time, replays each on a private copy, and groups the findings."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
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
from zmqagents.runtime.job_check.replay import DryRun, JobFinding, Level, expected_of
from zmqagents.runtime.job_check.stand_ins import STAND_INS
from zmqagents.runtime.schema import BACKLOG, BLOCKED, MAILBOX, MESSAGE, PENDING, journal_of, split_key
from zmqagents.state.damage import DamagedRecordError
from zmqagents.state.group_commit import GroupCommit
from zmqagents.state.records import StoredRecord, Transaction, Write
from zmqagents.state.store import Change

PAGE_JOBS = 64  # replayed concurrently, so that the pauses of their replays overlap
MAX_TEXT_CHARS = 600

_GroupKey: TypeAlias = tuple[str, Level, str, Site | None]
"""An agent type, and the level, kind and line of a finding."""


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
        allows_changed_arguments: bool = False,
    ) -> None:
        self._source, self._copy = source, services.states.store
        self._runtime, self._services = runtime, services
        self._conversation_class = conversation_class
        self._new_run = partial(
            DryRun, services, timeout_s=timeout_s, allows_changed_arguments=allows_changed_arguments
        )
        self.groups: dict[_GroupKey, Group] = {}
        self._jobs: Counter[frozenset[_GroupKey]] = Counter()
        """The number of jobs for each combination of findings."""

    async def run(self, prefix: str, advance: Callable[[int], None]) -> None:
        """Check the jobs of the agents whose ids have this prefix, and report progress to ``advance``."""
        self._runtime.lift_limits()
        async for page in by_prefix(self._source.list_records, MESSAGE.of_agents(prefix), PAGE_JOBS):
            by_agent: dict[str, list[str]] = {}
            for record in filter(_is_unfinished_job, page):
                by_agent.setdefault(split_key(record.key)[0], []).append(record.key)
            await asyncio.gather(*(self._check_agent(agent, keys, advance) for agent, keys in by_agent.items()))
        # A running job's journal may end too early to tell an added step from a renamed one. Longer journals can tell.
        for (agent_type, _, kind, site), group in self.groups.items():
            if kind == "undecided" and (agent_type, "note", "added", site) in self.groups:
                group.level = "unchecked"
                group.text += "; in other jobs, it was only added"

    def counts(self) -> Counter[str]:
        """Return how many jobs have passed, would break, or were not fully checked."""
        counts = Counter(passed=0, broken=0, unchecked=0)
        for keys, count in self._jobs.items():
            levels = {self.groups[key].level for key in keys}
            counts["broken" if "error" in levels else "unchecked" if "unchecked" in levels else "passed"] += count
        return counts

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
        try:
            findings = await self._findings_of(record)
        except DamagedRecordError as error:
            findings = [JobFinding("unchecked", "damaged", f"the job can't be read: {error}")]
        agent, _, job_id = split_key(key)
        unique = {
            (agent_type_of(agent), finding.level, finding.kind, finding.site): finding for finding in reversed(findings)
        }
        for group_key, (level, kind, text, site, is_rollback) in unique.items():
            file, line = site or (None, None)
            group = Group(
                level=level,
                kind=kind,
                text=abridged(text, MAX_TEXT_CHARS),
                file=file,
                line=line,
                agent=agent,
                job_id=job_id,
                is_rollback=is_rollback,
            )
            self.groups.setdefault(group_key, group).count += 1
        self._jobs[frozenset(unique)] += 1

    async def _findings_of(self, record: StoredRecord) -> list[JobFinding]:
        """Replay a job, repeatedly if a new step leaves stored ones unreached. Raises DamagedRecordError."""
        if (job := message_of(record)) is None:
            raise DamagedRecordError.of(record.key)
        if (obstacle := self._obstacle_to(job)) is not None:
            return [obstacle]
        journal = await self._read_journal(job)
        runs = []
        for stand_in in STAND_INS:
            if (run := await self._replay(job, journal, stand_in)) is None:
                return [JobFinding("unchecked", "empty", "the job has stored no step or wait to compare")]
            runs.append(run)
            if not (run.passed and run.missing):
                break
        return min(runs, key=lambda run: len(run.missing)).findings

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

    async def _replay(self, job: DurableMessage, journal: list[StoredRecord], stand_in: object) -> DryRun | None:
        """Make a dry run on a fresh copy of the job. Returns None if its journal has nothing to replay."""
        storage, run = MessageStore(self._copy), None
        await self._copy.transact([Transaction([Write(record.key, None, record) for record in journal])])
        entries = [entry for entry, _ in (await read_journal(self._copy, job))[0]]
        if expected_of(entries) or any(entry.replaced_steps for entry in entries):
            if job.is_running:
                job = apply(job, Interrupted(), now_ms=self._copy.now_ms()).message
            if job.waits and allows(job, Woken):
                job = apply(job, Woken(), now_ms=self._copy.now_ms()).message
            # It starts at once and outside the quarantine, and has only the check's time limit.
            job = await storage.put(replace(job, crashes=0, attempt_timeout_ms=0))
            run = self._new_run(storage, job, entries, stand_in=stand_in)
            await run.run()
            self._services.parts.drop(job.key)
        await storage.delete([job.key, *(record.key for record in journal)])
        return run


def _is_unfinished_job(record: StoredRecord) -> bool:
    is_pending = any(queue.matches(record.queue) for queue in (PENDING, BLOCKED, BACKLOG))
    return is_pending and split_key(record.key)[1] == Kind.JOB.value
