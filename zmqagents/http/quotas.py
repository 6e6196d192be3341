"""The limits on what one user has in the store: unfinished turns and jobs, and bytes.

They are counted in the store, so all servers see the same. A count is reused for a moment, with what this server has
added since, but nothing is refused without a fresh one.

Bytes come from an index, as an upper bound that includes what was deleted since its last recount. Only a request that
this bound would refuse has all of the user's conversations and jobs recounted.

Without an index, the bytes of jobs take a listing of all that are retained. So their count is reused for longer, while
the user is far from the limit: until this server has accepted a sixteenth of what was free, which bounds what other
servers can overlook.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from autogen_core import AgentId

from zmqagents.conversations import Conversation
from zmqagents.conversations.client.handles import is_hosted
from zmqagents.conversations.order import UNFINISHED
from zmqagents.errors import StateError, UnsupportedError
from zmqagents.http.access import user_key
from zmqagents.http.jobs import state_of
from zmqagents.http.problems import ProblemError, lacks_jobs
from zmqagents.http.settings import AppSettings
from zmqagents.runtime.api.client import UNREACHABLE, ZmqAgentRuntime, internals_of
from zmqagents.runtime.api.jobs import Job
from zmqagents.runtime.api.users import current_user, is_user_key

COUNT_VALID_S = 1.0
JOB_BYTES_VALID_S = 3_600.0
UNCOUNTED_SHARE = 16
MAX_REMEMBERED_USERS = 10_000  # the least recently active ones are counted anew
STORAGE_RETRY_S = 60  # only a deletion or an expiry frees bytes


@dataclass
class _Usage:
    unfinished: int = 0
    state_bytes: int = 0
    valid_until_s: float = 0.0
    """The time at which ``unfinished`` and ``state_bytes`` expire."""
    job_bytes: int = 0
    added_bytes: int = 0
    """The size of the jobs that this server has accepted since it has counted ``job_bytes``."""
    job_bytes_valid_until_s: float = 0.0
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """A lock held from the count to the submission, so that concurrent requests can't all take the last place."""

    @property
    def stored_bytes(self) -> int:
        return self.state_bytes + self.job_bytes + self.added_bytes


class UserQuotas:
    """Enforces the quotas of the current user."""

    def __init__(self, runtime: ZmqAgentRuntime, settings: AppSettings) -> None:
        self._runtime = runtime
        self._settings = settings
        self._usages: WeakValueDictionary[str, _Usage] = WeakValueDictionary()
        """The users' usage by key prefix, while a request or ``_recent`` refers to them."""
        self._recent: OrderedDict[str, _Usage] = OrderedDict()

    @asynccontextmanager
    async def admitting(self, agent: AgentId, job_id: str | None, size_bytes: int) -> AsyncIterator[None]:
        """Admit a job of this size, which the block submits. Raises ProblemError if a new job exceeds a quota."""
        if self._settings.max_turns_per_user is None and self._settings.max_bytes_per_user is None:
            yield
            return
        prefix = user_key(current_user(), "")
        usage = self._usage_of(prefix)
        async with usage.lock:
            await self._update(usage, AgentId(agent.type, prefix), size_bytes)
            refusal = self._refusal(usage, size_bytes)
            if refusal is not None and not await self._exists(agent, job_id):
                raise refusal
            usage.unfinished += 1
            usage.added_bytes += size_bytes
            yield

    def _usage_of(self, prefix: str) -> _Usage:
        usage = self._recent[prefix] = self._usages.setdefault(prefix, _Usage())
        self._recent.move_to_end(prefix)
        if len(self._recent) > MAX_REMEMBERED_USERS:
            self._recent.popitem(last=False)
        return usage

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
        return job_id is not None and await state_of(self._runtime.job(agent, job_id)) is not None

    async def _update(self, usage: _Usage, target: AgentId, size_bytes: int) -> None:
        """Count again what is too old, or would cause a refusal. ``target`` has the user's prefix as its key."""
        now_s = asyncio.get_running_loop().time
        # Turns may have ended since the last count, so an old one must not refuse anything.
        if usage.valid_until_s <= now_s() or self._refusal(usage, size_bytes):
            prefixes = await self._prefixes(target)
            if self._settings.max_turns_per_user is not None:
                usage.unfinished = len([job async for job in self._jobs(prefixes, UNFINISHED)])
            if self._settings.max_bytes_per_user is not None:
                usage.state_bytes = await self._state_bytes(prefixes, is_exact=False)
            usage.valid_until_s = now_s() + COUNT_VALID_S
        if self._settings.max_bytes_per_user is None:
            return
        free_bytes = self._settings.max_bytes_per_user - usage.state_bytes - usage.job_bytes
        is_near_limit = (usage.added_bytes + size_bytes) * UNCOUNTED_SHARE > free_bytes
        # Near the limit, the jobs that other servers have accepted may make the difference.
        if is_near_limit or usage.job_bytes_valid_until_s <= now_s():
            usage.job_bytes = await self._job_bytes(await self._prefixes(target), is_exact=False)
            usage.added_bytes = 0
            usage.job_bytes_valid_until_s = now_s() + JOB_BYTES_VALID_S
        # The counts so far are upper bounds, which may include deleted data.
        if usage.stored_bytes + size_bytes > self._settings.max_bytes_per_user:
            prefixes = await self._prefixes(target)
            usage.state_bytes = await self._state_bytes(prefixes, is_exact=True)
            usage.job_bytes = await self._job_bytes(prefixes, is_exact=True)
            usage.added_bytes = 0

    async def _prefixes(self, target: AgentId) -> list[AgentId]:
        """Return the user's key prefix for each served type. A type that is down must not hold up the others."""
        chats = [await Conversation(self._runtime, name, "any").agent_id() for name in self._settings.conversations]
        types = {*self._settings.agents, *(chat.type for chat in chats)}
        return [
            AgentId(name, target.key) for name in types if name == target.type or await is_hosted(self._runtime, name)
        ]

    async def _jobs(self, prefixes: list[AgentId], states: tuple[str, ...] | None) -> AsyncIterator[Job]:
        for prefix in prefixes:
            try:
                async for job in self._runtime.jobs(prefix, state=states, prefix=True):
                    if _counts_for(prefix, job.agent.key):
                        yield job
            except StateError as error:
                if not lacks_jobs(error):
                    raise

    async def _job_bytes(self, prefixes: list[AgentId], *, is_exact: bool) -> int:
        summaries = await internals_of(self._runtime).summaries()
        size_bytes = 0
        for prefix in prefixes:
            counted = None
            if await is_hosted(self._runtime, prefix.type):
                with suppress(*UNREACHABLE):  # a listing of jobs finds another home
                    counted = await summaries.stored_bytes(str(prefix), "jobs", is_exact=is_exact)
            if counted is None:
                counted = sum([job._listed_bytes async for job in self._jobs([prefix], None)])  # noqa: SLF001
            size_bytes += counted
        return size_bytes

    async def _state_bytes(self, prefixes: list[AgentId], *, is_exact: bool) -> int:
        summaries = await internals_of(self._runtime).summaries()
        size_bytes = 0
        for prefix in prefixes:
            if await is_hosted(self._runtime, prefix.type):
                with suppress(UnsupportedError):  # its hosts have no store
                    counted = None
                    if prefix.key or not is_exact:  # the index of a whole type includes users, so it is an upper bound
                        counted = await summaries.stored_bytes(str(prefix), "states", is_exact=is_exact)
                    if counted is None:
                        found = await summaries.of(str(prefix))
                        counted = sum(
                            one.size_bytes for one in found if _counts_for(prefix, one.agent.partition("/")[2])
                        )
                    size_bytes += counted
        return size_bytes


def _counts_for(prefix: AgentId, key: str) -> bool:
    """Return whether a key under the prefix counts. Without a login the prefix is empty, and users' keys don't."""
    return bool(prefix.key) or not is_user_key(key)
