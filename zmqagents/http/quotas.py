"""The limits on what one user has in the store: unfinished turns and jobs, and bytes.

They are counted in the store, so all servers see the same. Counting reads all of a user's records. So a count is reused
for a moment, with what this server has added since, but nothing is refused without a fresh one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from autogen_core import AgentId

from zmqagents.conversations import Conversation
from zmqagents.conversations.handles import is_hosted
from zmqagents.errors import JobNotFoundError, StateError, UnsupportedError
from zmqagents.http.access import user_key
from zmqagents.http.jobs import UNFINISHED
from zmqagents.http.problems import ProblemError, lacks_jobs
from zmqagents.http.settings import AppSettings
from zmqagents.runtime.context import current_user
from zmqagents.runtime.runtime import ZmqAgentRuntime

COUNT_VALID_S = 1.0
STORAGE_RETRY_S = 60  # only a deletion or an expiry frees bytes


@dataclass
class _Usage:
    unfinished: int = 0
    stored_bytes: int = 0
    valid_until_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held from the count to the submission, so that concurrent requests can't all take the last place."""


class UserQuotas:
    """Those of the current user."""

    def __init__(self, runtime: ZmqAgentRuntime, settings: AppSettings) -> None:
        self._runtime = runtime
        self._settings = settings
        self._usages: WeakValueDictionary[str, _Usage] = WeakValueDictionary()
        """By key prefix, while a request or a timer refers to them."""

    @asynccontextmanager
    async def admitting(self, agent: AgentId, job_id: str | None, size_bytes: int) -> AsyncIterator[None]:
        """The block submits a job of this size. Raises ProblemError, unless the job exists already."""
        if self._settings.max_turns_per_user is None and self._settings.max_bytes_per_user is None:
            yield
            return
        prefix = user_key(current_user(), "")
        usage = self._usages.setdefault(prefix, _Usage())
        async with usage.lock:
            if usage.valid_until_s <= asyncio.get_running_loop().time() or self._refusal(usage, size_bytes):
                await self._count(usage, prefix, agent.type)
            refusal = self._refusal(usage, size_bytes)
            if refusal is not None and not await self._exists(agent, job_id):
                raise refusal
            usage.unfinished += 1
            usage.stored_bytes += size_bytes
            yield

    def _refusal(self, usage: _Usage, size_bytes: int) -> ProblemError | None:
        max_turns = self._settings.max_turns_per_user
        max_bytes = self._settings.max_bytes_per_user
        if max_turns is not None and usage.unfinished >= max_turns:
            return ProblemError("over-quota", f"you have reached the limit of {max_turns:,} unfinished turns and jobs")
        if max_bytes is not None and usage.stored_bytes + size_bytes > max_bytes:
            detail = f"this would exceed your limit of {max_bytes:,} stored bytes: delete a conversation"
            return ProblemError("over-quota", detail, retry_after_s=STORAGE_RETRY_S)
        return None

    async def _exists(self, agent: AgentId, job_id: str | None) -> bool:
        if job_id is None:
            return False
        try:
            await self._runtime.job(agent, job_id).status()
        except JobNotFoundError:
            return False
        return True

    async def _count(self, usage: _Usage, prefix: str, target_type: str) -> None:
        chats = [await Conversation(self._runtime, name, "any").agent_id() for name in self._settings.conversations]
        unfinished = 0
        stored_bytes = 0
        for agent_type in {*self._settings.agents, *(one.type for one in chats)}:
            has_host = await is_hosted(self._runtime, agent_type)
            if has_host or agent_type == target_type:  # a type that is down must not hold up the others
                counts = await self._count_type(AgentId(agent_type, prefix), has_host=has_host)
                unfinished += counts[0]
                stored_bytes += counts[1]
        loop = asyncio.get_running_loop()
        usage.unfinished = unfinished
        usage.stored_bytes = stored_bytes
        usage.valid_until_s = loop.time() + COUNT_VALID_S
        loop.call_at(usage.valid_until_s, lambda: usage)  # keeps it in _usages

    async def _count_type(self, prefix: AgentId, *, has_host: bool) -> tuple[int, int]:
        """The unfinished jobs and the stored bytes of these agents."""
        counts_bytes = self._settings.max_bytes_per_user is not None
        unfinished = 0
        stored_bytes = 0
        try:
            async for job in self._runtime.jobs(prefix, state=None if counts_bytes else UNFINISHED, prefix=True):
                unfinished += job.listed_status is not None and job.listed_status.state in UNFINISHED
                stored_bytes += job._listed_bytes  # noqa: SLF001
        except StateError as error:
            if not lacks_jobs(error):
                raise
        if counts_bytes and has_host:
            with suppress(UnsupportedError):  # its hosts have no store, or are of release 0.3.0
                stored_bytes += sum(one.size_bytes for one in await self._runtime._summaries(prefix))  # noqa: SLF001
        return unfinished, stored_bytes
