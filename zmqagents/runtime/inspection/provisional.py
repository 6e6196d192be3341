"""Lists the conversations whose states have nothing to list yet: their first turn is unfinished, or has failed.

Such a conversation is only its jobs, which can't be read by time across conversations. So the transaction that queues a
turn also writes a *provisional entry*, which has a summary's sort key. A turn that succeeds deletes it again.

An entry says only where to look. What is listed comes from the jobs, so a job that is cancelled, deleted or purged has
nothing to update, in any process or release. A listing deletes the entries that it doesn't need.

*Rejected:* a commit as the first turn starts. It misses a queued turn, and each way for a job to end unseen would have
to undo it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from zmqagents._tasks import gather_all
from zmqagents.errors import StoreError
from zmqagents.protocol.wire.ids import AgentKey
from zmqagents.runtime.activations.state_manager import StateManager
from zmqagents.runtime.activations.summaries import StateSummary, updated_at
from zmqagents.runtime.durable.core.message import DurableMessage, Kind
from zmqagents.runtime.durable.jobs.listing import rank_of
from zmqagents.runtime.durable.store.storage import MessageStore, body_of, by_prefix, messages_in
from zmqagents.runtime.schema import RECEIPT, key_of, labels_of
from zmqagents.state.records import StoredRecord, Transaction, Write

MAX_CACHED_TITLES = 10_000
MAX_READ_TOGETHER = 16  # entries; the message of each may have megabytes


class ProvisionalEntries:
    """Turns provisional entries into summaries. ``read_summary`` returns that of a stored state."""

    def __init__(
        self, states: StateManager, read_summary: Callable[[AgentKey], Awaitable[StateSummary | None]]
    ) -> None:
        self._states = states
        self._read_summary = read_summary
        self._titles: dict[tuple[str, int], str | None] = {}
        """The results of ``_title_of`` by the job's key and creation time, oldest first."""

    async def summaries(self, entries: Sequence[StoredRecord]) -> list[StateSummary]:
        """Return the summaries of those conversations that are to be listed. Raises StoreError."""
        found: list[StateSummary] = []
        deletions: list[Transaction] = []
        for start in range(0, len(entries), MAX_READ_TOGETHER):
            page = entries[start : start + MAX_READ_TOGETHER]
            agents = [RECEIPT.agent_in(entry.key) for entry in page]
            titles = await gather_all(map(self._title_in_jobs, agents))
            # After the jobs, so that a turn which succeeds meanwhile is in at least one of the two.
            committed = await gather_all(map(self._read_summary, agents))
            for entry, agent, title, summary in zip(page, agents, titles, committed, strict=True):
                # A turn that is queued meanwhile changes the entry's version, and so fails its deletion.
                deletion = Write(entry.key, entry.version, None)
                if summary is not None and summary.updated:
                    found.append(summary)
                    deletions.append(Transaction([deletion]))
                elif title is None:  # without a state, nothing else would ever delete its title and metadata
                    labels = [Write(labels_of(agent), None, None)] if summary is None else []
                    deletions.append(Transaction([deletion, *labels]))
                else:
                    found.append(StateSummary(agent, 0, updated_at(entry.due_ms), title))
        if deletions:
            with suppress(StoreError):  # it only saves later listings work
                await self._states.store.transact(deletions)
        return found

    async def _title_in_jobs(self, agent: AgentKey) -> str | None:
        """Return the first text among the turns that a page shows; None if it has no such turn."""
        pages = by_prefix(self._states.store.list_records, key_of(agent, Kind.JOB, ""), ends_at_short_page=True)
        jobs = sorted([job async for page in pages for job in messages_in(page)], key=rank_of)
        found = None
        for turn in _shown_turns(jobs):
            title = await self._title_of(turn)
            if title:
                return title
            if title is not None:
                found = title
        return found

    async def _title_of(self, turn: DurableMessage) -> str | None:
        """Return the title in a turn's message; None if it is gone, damaged or an answer."""
        from zmqagents.runtime.inspection.readers import turns  # noqa: PLC0415 - only hosts of conversations get here

        identity = turn.key, turn.created_us
        if identity in self._titles:
            return self._titles[identity]
        whole = await MessageStore(self._states.store).get(turn.key)
        body = None if whole is None else body_of(whole)
        if body is None:
            return None
        title = self._titles[identity] = turns.title_in(*body.message[1:])
        if len(self._titles) > MAX_CACHED_TITLES:
            del self._titles[next(iter(self._titles))]
        return title


def _shown_turns(jobs: list[DurableMessage]) -> list[DurableMessage]:
    """Return the unfinished turns among a conversation's sorted jobs, or else the last turn if that has failed."""
    turns = [job for job in jobs if job.is_turn]
    if unfinished := [turn for turn in turns if not turn.has_outcome]:
        return unfinished
    is_being_stopped = any(not job.has_outcome for job in jobs)  # that job may yet commit the turn as a kept one
    return [turn for turn in turns[-1:] if turn.status == "failed" or is_being_stopped]
