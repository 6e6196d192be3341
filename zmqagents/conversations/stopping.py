"""Finds the state of a turn that was stopped with ``keep=True``.

A cancelled job commits nothing. So the caller first stores a second job, a ``ConversationStop``, which takes the turn's
place in the order, and only then cancels the turn. That job commits what the adapter's ``stopped`` returns:

- If the turn was running in this process, its adapter was asked as it was cancelled. That covers unrecorded calls too.
- If it was queued for a retry, or its worker was lost, its stored steps are replayed, and no other step starts.

*Rejected:* storing the state after each tool call, which would cost every turn for the few that are stopped.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

from autogen_core import AgentId, CancellationToken

from zmqagents._tasks import create_task
from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.journal import TurnJournal
from zmqagents.conversations.messages import ConversationTurn, ConversationView, Usage
from zmqagents.conversations.notes import TurnNotes
from zmqagents.conversations.order import UNFINISHED
from zmqagents.conversations.turn import Turn
from zmqagents.errors import JobNotFoundError, StateError, UnsupportedError
from zmqagents.runtime.durable.execution.outcomes import StoredJournal
from zmqagents.runtime.durable.jobs.handle import Job
from zmqagents.runtime.events.storage import step_prefix
from zmqagents.runtime.runtime import ZmqAgentRuntime

logger = logging.getLogger("zmqagents")

MAX_STOPPED = 100  # states that wait for their job; one that is dropped is replayed instead
SETTLE_S = 0.05  # for the framework to note the last replayed result
MAX_IDLE_S = 5.0  # for a replay to reach its next step, as when it starts an MCP server first

_REVISION = re.compile(r" @(\d+)$")
_names: ContextVar[tuple[str, ...]] = ContextVar("zmqagents_replayed_steps", default=())


def _outer_names() -> tuple[str, ...]:
    """The runtime's ``step_prefix``, and then the names of the enclosing steps."""
    return _names.get() or (step_prefix.get()(),)


def cannot_keep(name: str) -> UnsupportedError:
    """The error for an adapter without ``stopped``."""
    return UnsupportedError(f"{name!r} can't keep a stopped turn: keep=True works for Pydantic AI and LangGraph")


async def answering_job(runtime: ZmqAgentRuntime, agent: AgentId, view: ConversationView) -> Job | None:
    """The latest job that has begun to answer the open requests, and has not succeeded. It may have run their tools."""
    ids = {request["id"] for request in view.requests}
    with suppress(StateError):  # without a store there is none
        async for job in runtime.jobs(agent, state=(*UNFINISHED, "failed", "cancelled")):
            if job.listed_status is None or job.listed_status.started is None:
                continue
            with suppress(JobNotFoundError):  # it has just expired
                message = await job.message()
                # With approvers, the turn that continues brings only the last answers.
                if isinstance(message, ConversationTurn) and ids & message.input.get("answers", {}).keys():
                    return job
    return None


class WatchedJournal(TurnJournal):
    """The journal of a running turn, which notes whether the attempt has got beyond the recorded steps."""

    has_run_step = False

    async def step(self, name: str, function: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        """See TurnJournal."""

        def run() -> Awaitable[Any]:
            self.has_run_step = True
            return function()

        return await super().step(name, run, **options)


@dataclass(frozen=True)
class StoppedTurn:
    """What is kept of a turn."""

    state: Any
    usage: Usage
    has_finished_tools: bool
    may_lag: bool = False
    """Whether its attempt had run no step yet, so that earlier attempts may have got further."""

    @classmethod
    async def of(cls, adapter: Adapter[Any], turn: TurnContext, *, may_lag: bool = False) -> StoppedTurn:
        """Ask the adapter, whose run has ended."""
        return cls(await adapter.stopped(turn), turn.usage, turn.has_finished_tools, may_lag)


class StoppedTurns:
    """Hands the states of cancelled turns to the jobs that commit them. A cancellation ends the agent's activation.

    A state holds only for the conversation's revision at that time, since a plain call can overtake the job.
    """

    def __init__(self) -> None:
        self._turns: OrderedDict[tuple[str, str, int], StoppedTurn] = OrderedDict()

    async def add(self, adapter: Adapter[Any], turn: TurnContext, revision: int, journal: TurnJournal | None) -> None:
        """A turn has just been cancelled."""
        has_run_step = isinstance(journal, WatchedJournal) and journal.has_run_step
        try:
            stopped = await StoppedTurn.of(adapter, turn, may_lag=not has_run_step)
        except Exception:  # it must not replace the cancellation; the job that commits tries again
            logger.exception("the state of the stopped turn %r can't be taken", turn.identity.id)
            return
        self._turns[turn.identity.conversation, turn.identity.id, revision] = stopped
        if len(self._turns) > MAX_STOPPED:
            self._turns.popitem(last=False)

    def take(self, turn: Turn, revision: int) -> StoppedTurn | None:
        """Remove and return the turn's state, if this process has it."""
        return self._turns.pop((turn.conversation, turn.id, revision), None)


class StoredSteps(TurnJournal):
    """Stands in for a cancelled job's journal in a replay: a stored step ends as it did, and any other never does."""

    def __init__(self, stored: StoredJournal | None) -> None:
        self._stored = stored
        self._notes = [] if stored is None else [note for note in stored.notes if isinstance(note, dict)]
        steps = {tuple(name for name, _ in step.path): step for step in ([] if stored is None else stored.steps)}
        # If a call has overtaken a retry, there are records for several revisions, and the latest attempt's count.
        revisions = [int(found[1]) for path in steps if (found := _REVISION.search(path[0]))]
        revision = max([*revisions, *(note.get("revision", 0) for note in self._notes)], default=0)
        super().__init__(revision, next((note["answered"] for note in self._notes if note.get("answered")), None))
        self._steps = {path: step for path, step in steps.items() if path[0].endswith(f" @{self.revision}")}
        ended = {path for path, step in self._steps.items() if step.outcome != "abandoned"}
        self._unasked = {path for path in ended if not any(path[:depth] in ended for depth in range(1, len(path)))}
        self._paused = TurnNotes()
        self._changed = asyncio.Event()
        self._is_blocked = False

    @classmethod
    async def of(cls, runtime: ZmqAgentRuntime, job: Job) -> StoredSteps:
        """Those of a turn's job."""
        return cls(await runtime._journal_of(job))  # noqa: SLF001

    @property
    def is_empty(self) -> bool:
        """Whether the job has recorded no progress."""
        return not self._steps and not any("entry" in note for note in self._notes)

    @property
    def has_finished_tools(self) -> bool:
        """Whether a tool has finished. Release 0.3.0 doesn't note that, so any step of its may be one."""
        is_noted = any(note.get("is_legacy") is False for note in self._notes)
        return any("has_tools" in note for note in self._notes) if is_noted else bool(self._steps)

    async def step(self, name: str, function: Callable[[], Awaitable[Any]], **options: bool) -> Any:
        """See TurnJournal."""
        prefix, *outer = _outer_names()
        path = self._path_of(name)
        self._changed.set()
        step = self._steps.get(path)
        if self._stored is not None and step is not None and step.outcome != "abandoned":
            self._unasked.discard(path)
            return self._stored.replay(step)
        # A step that only groups calls is entered for the sake of its finished ones. An unfinished tool never is.
        has_stored = any(other[: len(path)] == path for other in self._unasked)
        has_noted = self._paused.has_steps_in(prefix + "/".join((*outer, name, "")))
        if not options["is_tool"] and (has_stored or has_noted):
            return await self._enter(name, function)
        self._unasked = {other for other in self._unasked if other[: len(path)] != path}
        self._is_blocked = True
        return await asyncio.get_running_loop().create_future()

    def _path_of(self, name: str) -> tuple[str, ...]:
        prefix, *outer = _outer_names()
        first, *inner = map(self.stored_name, (*outer, name))
        return (prefix + first, *inner)

    async def _enter(self, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
        previous = _names.set((*_outer_names(), name))
        try:
            return await function()
        finally:
            _names.reset(previous)

    def discard(self) -> None:
        """Nothing is stored anyway."""

    async def release(self, paths: Iterable[tuple[str, ...]]) -> None:
        """There is no next attempt."""

    def add_note(self, note: Any) -> None:
        """Nothing is stored."""

    async def notes(self) -> list[Any]:
        """See TurnJournal."""
        return self._notes

    async def may_be_legacy(self) -> bool:
        """See TurnJournal."""
        return bool(self._steps) and not self._notes

    async def replay(self, adapter: Adapter[Any], turn: TurnContext, caller: CancellationToken) -> StoppedTurn:
        """Run the turn as far as its records go."""
        self._paused = turn.notes
        has_records = not self.is_empty or bool(turn.notes.steps or turn.notes.log)

        async def work() -> None:
            if has_records:  # else an agent without steps would run for real
                await adapter.replay(turn)

        watcher = create_task(self._abort_when_idle(turn))
        try:
            with suppress(Exception):  # a stored failure is raised again
                await turn.run(work, caller)
        except asyncio.CancelledError:
            if not watcher.done():
                raise
        finally:
            watcher.cancel()
        stopped = await StoppedTurn.of(adapter, turn)
        return replace(stopped, has_finished_tools=stopped.has_finished_tools or self.has_finished_tools)

    async def _abort_when_idle(self, turn: TurnContext) -> None:
        # The agent may have cancelled a step after a timeout, which takes as long again.
        abandoned = [step for step in self._steps.values() if step.outcome == "abandoned"]
        patience_s = MAX_IDLE_S + max((step.ended_ms - step.started_ms for step in abandoned), default=0) / 1_000
        with suppress(asyncio.TimeoutError):
            while True:
                self._changed.clear()
                is_at_end = self._is_blocked and not self._unasked
                await asyncio.wait_for(self._changed.wait(), SETTLE_S if is_at_end else patience_s)
        if self._unasked:
            logger.warning(
                "the stopped turn %r of %r is kept without %d of its steps, which follow a call that is not recorded",
                turn.identity.id,
                turn.identity.agent,
                len(self._unasked),
            )
        turn.token.abort()
