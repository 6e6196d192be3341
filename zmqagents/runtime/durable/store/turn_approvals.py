"""Reads and changes the approval records of one conversation for its host; see ``approvals.py``.

Approvers change the same records without the conversation's lock, so a turn writes them by compare-and-set.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from zmqagents.errors import InvalidAnswerError, StateError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.context import current_user
from zmqagents.runtime.durable.core.message import Kind
from zmqagents.runtime.durable.store.approvals import (
    Approval,
    Content,
    JobRun,
    OpenRequest,
    UsedDecision,
    already_decided,
    approval_id,
    decided,
    digest_of,
    is_undecided,
    job_of,
    read_requests,
    steps_are_lost,
)
from zmqagents.runtime.durable.store.storage import MessageStore, trying_to
from zmqagents.runtime.schema import TURN_APPROVAL, key_of
from zmqagents.state.records import Transaction, Write


@dataclass(frozen=True)
class TurnApprovals:
    """The records of a conversation's requests, by the conversation's own ids for them. Methods raise StateError."""

    agent: AgentKey
    find_records: Callable[[], MessageStore | None]
    """Called only once a record is needed, since a conversation without approvers may have no store."""

    @property
    def _records(self) -> MessageStore:
        if (records := self.find_records()) is None:
            raise StateError("approvers= needs a state store: set `state` (ZMQAGENTS_STATE) in the agent's hosts")
        return records

    def key(self, name: str) -> str:
        """Return the key of a request's record."""
        return TURN_APPROVAL.of(self.agent) + digest_of(name)

    def new_id(self, name: str) -> str:
        """Return the id by which approvers will know a request that is made now."""
        return approval_id(self._records.clock.now_ms(), self.agent, name)

    async def read(self, names: Iterable[str]) -> list[OpenRequest | None]:
        """Read these requests, whether open or decided. One without a record gives None."""
        keys = [self.key(name) for name in names]
        with trying_to(f"read the approvals of {self.agent}"):
            return await read_requests(self._records.store, keys) if keys else []

    async def write(self, writes: Sequence[Write]) -> bool:
        """Apply the writes together. Returns False if a record has changed since it was read."""
        with trying_to(f"write the approvals of {self.agent}"):
            return not writes or all(await self._records.store.transact([Transaction(writes)]))

    def changes(self, gone: Iterable[str], closed: Iterable[Approval], filings: Iterable[Write]) -> list[Write]:
        """Return the unconditional writes that delete, close and file these requests with the conversation's state."""
        writes = [
            *(Write(self.key(name), None, None) for name in gone),
            *(replace(approval, stage="closed").write(Content(), is_conditional=False) for approval in closed),
            *(filing._replace(expected=None) for filing in filings),
        ]
        return list({write.key: write for write in writes}.values())  # a closed request is gone too, but stays stored

    async def withdraw(self, names: Iterable[str], run: JobRun) -> None:
        """Delete those of the requests whose decisions this job brings, unless they are closed."""
        found = (request.approval for request in await self.read(names) if request is not None)
        await self.write(
            [
                approval.deletion()
                for approval in found
                if _is_bound_to(approval, run.key) and approval.stage != "closed"
            ]
        )

    async def expire(self, names: Sequence[str]) -> None:
        """Move the requests' deadlines into the past of every clock."""
        while True:  # until no approver has changed a record in between
            found = await self.read(names)
            unclosed = [request.approval for request in found if request is not None and request.approval.deadline_ms]
            if await self.write([replace(approval, deadline_ms=0).write() for approval in unclosed]):
                return

    async def standing(
        self, stored: Sequence[OpenRequest], answers: Mapping[str, Any], run: JobRun | None
    ) -> list[OpenRequest]:
        """Return the decisions that this turn may act on, except any that another job is about to bring."""
        own = [
            record for record in stored if run is not None and _is_bound_to(record.approval, run.key, run.created_us)
        ]
        standing = [record for record in own if record.approval.job == run or record.approval.stage == "collected"]
        if own and not standing:  # `retry()` has begun another run of the job
            raise InvalidAnswerError("retrying a turn voids its decisions: its requests are back with their approvers")
        for request in stored:
            approval = request.approval
            # If any record names this job, the inbox or an earlier attempt has stored the answers in its message.
            if approval.name in answers and not own:
                approval.guard.check(current_user())
                with trying_to(f"read the approvals of {self.agent}"):
                    if not await is_undecided(self._records, approval):
                        raise already_decided(approval)
                now_ms = self._records.clock.now_ms()
                standing.append(decided(request, current_user(), answers[approval.name], now_ms))
            elif approval.stage == "collected" and request not in own:  # an earlier turn has brought it
                standing.append(request)
        return standing

    async def bind(self, standing: Sequence[OpenRequest], run: JobRun | None, *, is_complete: bool) -> bool:
        """Bind the decisions to a turn. Returns False if a record has changed since it was read.

        While answers are missing, new decisions are only collected. The turn that completes them takes them all back to
        the inbox, where they reopen if it fails.
        """
        stage = "inbox" if is_complete else "collected"
        moved = [request for request in standing if is_complete or request.approval.stage != "collected"]
        return await self.write(
            [replace(request.approval, job=run, stage=stage).write(request.content) for request in moved]
        )

    def bound_to(self, turn_id: str, stored: Sequence[OpenRequest]) -> list[OpenRequest]:
        """Return the requests whose decisions are bound to this turn's job."""
        return [request for request in stored if _is_bound_to(request.approval, key_of(self.agent, Kind.JOB, turn_id))]

    async def mark_used(
        self, decisions: Sequence[Approval], run: JobRun | None, *, has_earlier_steps: bool
    ) -> list[Write]:
        """Mark the decisions as used by this run, and return the writes that remove the marks which are new.

        Raises AlreadyDecidedError if an earlier turn has acted on them, and its steps are lost.
        """
        while True:  # until no approver has changed a record in between
            writes = []
            revocations = []
            for request in await self.read(approval.name for approval in decisions):
                if request is None or request.approval.verdict is None:
                    continue
                earlier = request.content.used_decision
                if earlier is not None and not has_earlier_steps:
                    with trying_to(f"read the approvals of {self.agent}"):
                        if await job_of(self._records.store, earlier.job) is None:
                            raise steps_are_lost(earlier)
                used = earlier or UsedDecision(request.approval.verdict, request.content.answer, run)
                content = replace(request.content, used_decision=replace(used, job=run))
                write = request.approval.write(content)
                writes.append(write)
                if earlier is None and write.record is not None:
                    written = replace(request.approval, version=write.record.version)
                    revocations.append(written.write(request.content))
            if await self.write(writes):
                return revocations


def _is_bound_to(approval: Approval, job_key: str, created_us: int | None = None) -> bool:
    """Return whether the approval's decision is bound to this job, in any run."""
    job = approval.job
    return job is not None and job.key == job_key and created_us in (None, job.created_us)
