"""Lends an agent to one conversation at a time, and makes each turn atomic.

A conversation is the snapshot that was taken after its last successful turn. The agent objects only cache it: after a
failed turn, or a turn of another conversation, they are loaded from the snapshot again.

``@concurrency`` orders the turns. The locks here are for what it can't see: one object that is inside several agents.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from autogen_core import CancellationToken

from zmqagents.agentchat.compat import ChatToken, Participant, control, install_patches
from zmqagents.agentchat.members import Member, members_of
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.limits.pool import UNKNOWN


class History:
    """A conversation as of its last successful turn."""

    def __init__(self, state: Mapping[str, Any] | None = None, inner: Mapping[str, Any] | None = None) -> None:
        self.state = state
        """The agent's state; None before the first turn."""
        self.inner = inner or {}
        """The states of the agents in its tools, by path."""
        self.is_paused = False


class Seat:
    """An agent or team. ``factory`` replaces it if an aborted turn doesn't stop."""

    def __init__(
        self, agent: Participant, *, is_shared: bool = False, factory: Callable[[], Participant] | None = None
    ) -> None:
        install_patches()
        self.agent = agent
        self.is_shared = is_shared
        self._factory = factory
        self._members = members_of(agent, is_shared=is_shared)

    def has(self, chat: History) -> bool:
        """Whether the agent has the history of that conversation."""
        return all(one.occupancy.conversation is chat and one.occupancy.aborted is None for one in self._members)

    def leave(self, chat: History) -> None:
        """The conversation has ended here, or its history was replaced."""
        for member in self._members:
            if member.occupancy.conversation is chat:
                member.occupancy.conversation = None

    @asynccontextmanager
    async def taken_by(self, chat: History, token: ChatToken | None = None) -> AsyncIterator[Participant]:
        """The agent, with that history, which is updated if the block succeeds. If it fails, ``token`` is cancelled.

        Raises RuntimeError if the agent waits for the caller, or still runs an aborted turn.
        """
        token = token or ChatToken()
        if self._factory is not None and not await self._has_stopped():
            self.agent = self._factory()
            self._members = members_of(self.agent, is_shared=False)
        async with AsyncExitStack() as locks:
            for member in sorted(self._members, key=lambda one: id(one.occupancy)):
                await locks.enter_async_context(_locked(member))
            if not self.has(chat):
                await self._load(chat)
            try:
                yield self.agent
                states = {one.path: await one.save() for one in self._members if one.path is not None}
            except BaseException:
                token.cancel()
                for member in self._members:
                    member.occupancy.aborted = token
                raise
            chat.state, chat.inner = states.pop(""), states

    async def state_of(self, chat: History) -> Mapping[str, Any]:
        """The agent's state in that conversation, without the changes of a running turn."""
        occupancy = self._members[-1].occupancy
        if chat.state is None and occupancy.initial is None:
            async with self.taken_by(chat):
                pass
        return (occupancy.initial if chat.state is None else chat.state) or {}

    async def control(self, chat: History, action: str, token: CancellationToken) -> None:
        """Reset, pause or resume the agent, which must have that conversation."""
        await control(self.agent, action, token)
        chat.is_paused = self._members[-1].occupancy.is_paused = action == "pause"

    def _aborted(self) -> set[ChatToken]:
        return {one.occupancy.aborted for one in self._members if one.occupancy.aborted is not None}

    async def _has_stopped(self) -> bool:
        return all([await token.wait_stopped() for token in self._aborted()])

    async def _load(self, chat: History) -> None:
        if not await self._has_stopped():
            raise RuntimeError(
                f"{self.agent.name!r} still runs a turn that was cancelled, and can't take another: don't suppress"
                " CancelledError, or give host() a function that makes an agent for each conversation"
            )
        for token in self._aborted():
            await token.repair_teams()
        root = self._members[-1].occupancy
        if root.is_paused:
            await control(self.agent, "resume", CancellationToken())
            root.is_paused = False
        own = [member for member in self._members if member.occupancy.conversation is chat]
        for member in self._members:
            member.occupancy.conversation = member.occupancy.aborted = None  # in case what follows fails
            if member.occupancy.initial is None:
                member.occupancy.initial = await member.save()
            elif member not in own:
                await member.clear()
        states = {**chat.inner, "": chat.state}
        for member in self._members:
            if member.path is not None and (member in own or states.get(member.path) is not None):
                await member.load(states.get(member.path))
        if chat.is_paused:
            await self.control(chat, "pause", CancellationToken())
        for member in self._members:
            member.occupancy.conversation = chat


@asynccontextmanager
async def _locked(member: Member) -> AsyncIterator[None]:
    occupancy, handler = member.occupancy, running_handler()
    if handler is not None and occupancy.handler is not None and _waits_for(occupancy.handler, handler):
        raise RuntimeError(
            f"{member.agent.name!r} is called by something that it is waiting for, and could never respond: use another"
            " conversation, and give host() a function that makes an agent for each conversation"
        )
    async with occupancy.lock:
        occupancy.handler = handler
        try:
            yield
        finally:
            occupancy.handler = None


def _waits_for(holder: RunningHandler, handler: RunningHandler) -> bool:
    if holder is handler or holder.turn is None:
        return False
    if UNKNOWN in handler.lineage and holder.chain is not None:
        return holder.chain == handler.own_chain
    return holder.turn.id in handler.lineage
