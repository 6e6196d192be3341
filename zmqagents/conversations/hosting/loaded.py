"""A conversation in memory: its snapshot, and the adapter whose agent takes its turns.

An agent from a factory may hold state that no snapshot has, such as a list in a closure, and nothing can tell for
certain whether it does. So the conversation retains that agent through pauses, failures and ``replaces``, and only the
framework's history is rolled back. A replayed step doesn't run, so its change to that state is not made twice.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any, ClassVar

from autogen_core import AgentInstantiationContext, MessageContext

from zmqagents.conversations.adapter import Adapter
from zmqagents.conversations.history.transcript import TRANSCRIPT_KEY, RecentTurns, Transcript, fitted
from zmqagents.conversations.hosting.base import HostedAgent, is_job
from zmqagents.conversations.hosting.source import AgentSource, Loss
from zmqagents.conversations.inspection import summary_of
from zmqagents.conversations.order import TurnOrder
from zmqagents.conversations.turn import TurnToken
from zmqagents.runtime.api.agents import Evictable, running_handler, state_version_of
from zmqagents.runtime.api.client import ZmqAgentRuntime
from zmqagents.runtime.api.current_job import commit_change, has_stored_steps
from zmqagents.runtime.api.serialization import FrozenState


class LoadedConversation(HostedAgent, Evictable):
    """The base of ``ConversationAgent`` that saves, loads and unloads it."""

    state_key: ClassVar[str] = "agent"
    """The member of the stored state that the application's ``migrate`` converts."""
    _summarize = staticmethod(summary_of)
    """The function that ``summarizer_of`` finds for this class."""

    def __init__(self, source: AgentSource, name: str) -> None:
        super().__init__(source.first.description or f"The agent {name}")
        self._source = source
        self._name = name
        self._adapter: Adapter[Any] | None = None
        self._creating = asyncio.Lock()
        """The lock for creating the adapter: an interleaved handler may need it while a turn awaits the factory."""
        self._was_aborted = False
        """Whether the adapter may be at another point than the snapshot, and has to recover first."""
        self._abandoned: TurnToken | None = None
        """The token of an aborted turn that has ignored its cancellation."""
        self._is_spent = False
        """Whether the adapter has not recovered, so that the next turn needs another."""
        self._has_begun_turn = False
        """Whether the agent has begun a turn that has not finished, and that the next one may replay."""
        self._order = TurnOrder()
        self._state: Any = None
        self._transcript = Transcript()
        self._recent = RecentTurns({})
        self._saved: tuple[Any, Transcript, FrozenState] | None = None
        self._committed: tuple[Any, Transcript] | None = None
        """The snapshot that the store has, from the start of a job's handler until that returns."""

    # -- the adapter ---------------------------------------------------------------------------------------------------

    async def _ready_adapter(self, state: Any) -> Any:  # noqa: ARG002 - subclasses restore it
        """Return the adapter for a turn that starts from this state."""
        if self._adapter is not None and self._was_aborted:
            await self._recover(self._adapter)
        if self._is_spent:
            await self.close()
        self._was_aborted = self._is_spent = False
        return await self._current_adapter()

    async def _current_adapter(self) -> Any:
        async with self._creating:
            if self._adapter is None:
                # As in the factory of any Core agent, the application can read which conversation it creates one for.
                with AgentInstantiationContext.populate_context((self.runtime, self.id)):
                    self._adapter = await self._source.create()
                if self._transcript.revision or has_stored_steps():
                    self._source.report(Loss.RELOADED, self._adapter, self._name)
            return self._adapter

    async def _after_abort(self, adapter: Adapter[Any], token: TurnToken) -> None:
        """Recover the adapter after a turn has ended early.

        Recovering now releases the turn's objects, but must not delay or replace its error.
        """
        self._was_aborted = self._has_begun_turn = True
        if token.is_running:
            self._abandoned = token
            return
        with suppress(Exception):  # the next turn tries again, and raises it
            await self._recover(adapter)

    async def _recover(self, adapter: Adapter[Any]) -> None:
        has_stopped = self._abandoned is None or await self._abandoned.wait_stopped()
        if not (has_stopped and await adapter.recover()):
            self._is_spent = True
            self._source.report(Loss.NOT_RECOVERED if has_stopped else Loss.STILL_RUNNING, adapter, self._name)
        self._was_aborted = False
        self._abandoned = None

    async def close(self) -> None:
        """Drop the adapter, and close what was created for this conversation."""
        async with self._creating:
            adapter = self._adapter
            self._adapter = None
            self._has_begun_turn = False
        if adapter is not None:
            await self._source.close(adapter)

    # -- jobs ----------------------------------------------------------------------------------------------------------

    async def on_message_impl(self, message: Any, ctx: MessageContext) -> Any:
        """Note where a job starts, for ``outlives_attempt``."""
        handler = running_handler()
        if handler is None or not (handler.is_exclusive and is_job(ctx)):
            return await super().on_message_impl(message, ctx)
        self._committed = self._state, self._transcript
        response = await super().on_message_impl(message, ctx)
        self._committed = None
        return response

    async def _commit_snapshot(self, state: Any, transcript: Transcript) -> None:
        """Replace the snapshot in the middle of a turn, whatever the turn's outcome. Raises StateError."""

        def change() -> None:
            self._state = state
            self._transcript = transcript
            self._committed = state, transcript

        await commit_change(change)
        self._state, self._transcript = state, transcript  # a call commits only when it ends

    def outlives_attempt(self) -> bool:
        """Return whether to keep this instance after an attempt: it has its own agent, and no uncommitted change."""
        self._order = TurnOrder()  # later turns may have to wait for this job's retry
        committed = self._committed
        is_unchanged = committed is not None and committed[0] is self._state and committed[1] is self._transcript
        has_own_agent = self._adapter is not None and not self._is_spent and not self._source.is_shared
        return is_unchanged and has_own_agent

    # -- the stored state ----------------------------------------------------------------------------------------------

    @property
    def _max_state_bytes(self) -> int:
        """The state's size limit. AutoGen's own runtime, which can host an agent for ``RemoteAgent``, has none."""
        return self.runtime.config.max_message_bytes if isinstance(self.runtime, ZmqAgentRuntime) else sys.maxsize

    def _pack(self, state: Any) -> dict[str, Any]:
        """Return the members of the stored state that hold the adapter's state."""
        return {self.state_key: state}

    def _unpack(self, stored: Mapping[str, Any]) -> Any:
        """Return the adapter's state from the members that ``_pack`` has made."""
        return stored[self.state_key]

    async def _stored_members(self) -> dict[str, Any]:
        """Return the members of the stored state that hold the adapter's state, also before the first turn."""
        return self._pack(self._state)

    async def save_state(self) -> Mapping[str, Any]:
        """Return the conversation as of its last successful turn. It is cached, so queries cost no encoding."""
        state = self._state
        transcript = self._transcript
        if self._saved is not None and self._saved[0] is state and self._saved[1] is transcript:
            return self._saved[2]
        members = await self._stored_members()
        version = state_version_of(type(self))
        fitting, stored = fitted(members, self._recent.state(), transcript, version, self._max_state_bytes)
        if self._transcript is transcript:  # else a turn has ended during the await
            self._transcript = fitting
        self._saved = state, fitting, stored
        return stored

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self._state = self._unpack(state)
        transcript = Transcript.of(state.get(TRANSCRIPT_KEY, {}))
        is_overwritten = self._transcript.revision > 0  # by the application, which may have edited the agent's state
        self._transcript = replace(transcript, earlier_undos=()) if is_overwritten else transcript
        self._recent = RecentTurns(state)

    # -- unloading -----------------------------------------------------------------------------------------------------

    def is_restorable(self) -> bool:
        """Return whether the conversation can be unloaded without losing state."""
        return self._is_all_saved() and (self._adapter is None or self._source.can_replace(self._adapter, self._name))

    def _is_all_saved(self) -> bool:
        """Return whether the stored state includes all of the adapter's state."""
        return True

    def before_eviction(self) -> None:
        """Report that the conversation is about to lose its factory's agent."""
        if self._adapter is not None:
            self._source.report(Loss.UNLOADED if self.idle_s is None else Loss.IDLE, self._adapter, self._name)
