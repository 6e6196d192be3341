"""Lends an agent to one conversation at a time, and makes each turn atomic.

An AgentChat agent holds its history itself. Here it only caches the conversation's snapshot: after a failed turn, or a
turn of another conversation, it is loaded from the snapshot again.

``@concurrency`` orders the turns. The locks here are for what it can't see: one object that is inside several agents.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from contextvars import ContextVar
from typing import Any

from autogen_agentchat.agents import AssistantAgent
from autogen_core import CancellationToken

from zmqagents.agentchat import compat, gaps, models, steps
from zmqagents.agentchat.compat import ChatToken, Participant, control, team_of
from zmqagents.agentchat.members import Member, Members, PartMember
from zmqagents.conversations import model_clients
from zmqagents.conversations.objects import call_factory
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.agents import running_handler

_borrowed: ContextVar[frozenset[int]] = ContextVar("zmqagents_borrowed", default=frozenset())


class ChatSnapshot:
    """A conversation as of its last successful turn."""

    def __init__(self, state: Mapping[str, Any] | None = None, inner: Mapping[str, Any] | None = None) -> None:
        self.state = state
        """The agent's state; None before the first turn."""
        self.inner = inner or {}
        """The states of the members inside it, by path."""
        self.is_paused = False


class Seat:
    """Lends an agent or team to one conversation at a time. ``factory`` replaces it if an aborted turn hangs."""

    def __init__(
        self, agent: Participant, *, is_shared: bool = False, factory: Callable[[], Participant] | None = None
    ) -> None:
        self.is_shared = is_shared
        self._factory = factory
        self._seat(agent)

    def _seat(self, agent: Participant) -> None:
        for module in (compat, gaps, models, steps):
            module.install_patches()
        self.agent = agent
        self.members = Members(agent, is_shared=self.is_shared)
        for inner in self.members.agents.values():
            gaps.unshare_termination(inner)
            for client in models.clients_of(inner):
                model_clients.record_calls_of(client)

    def has(self, chat: ChatSnapshot) -> bool:
        """Return whether the agent has the history of that conversation."""
        return all(
            member.occupancy.conversation is chat and member.occupancy.aborted is None for member in self.members.held
        )

    def leave(self, chat: ChatSnapshot) -> None:
        """Detach a conversation that has ended here, or whose history was replaced."""
        for member in self.members.held:
            if member.occupancy.conversation is chat:
                member.occupancy.conversation = None

    @asynccontextmanager
    async def taken_by(self, chat: ChatSnapshot, token: ChatToken | None = None) -> AsyncIterator[Participant]:
        """Yield the agent with that history, which is updated if the block succeeds.

        If the block fails, ``token`` is cancelled. Raises RuntimeError if the agent waits for the caller, or still runs
        an aborted turn.
        """
        token = token or ChatToken()
        if self._factory is not None and not await self.has_stopped():
            self._seat(call_factory(self._factory))
        held = self.members.held
        async with _locked(held):
            if not self.has(chat):
                await self._load(chat)
            await self._prepare()
            lease = _Lease(self.members, chat)
            try:
                with token.sharing(model_clients.lease, lease):
                    yield self.agent
                if lease.failure is not None:
                    raise lease.failure
                states = lease.borrowed | await _states_of(held)
            except BaseException:
                token.cancel()
                for member in held:
                    member.occupancy.aborted = token
                raise
            chat.state, chat.inner = states.pop(""), states

    async def _prepare(self) -> None:
        for member in self.members.held:
            await gaps.restart_termination(member.agent)
        for member in self.members.all:
            if member.occupancy.initial is None:
                member.occupancy.initial = await member.save()

    async def state_of(self, chat: ChatSnapshot) -> Mapping[str, Any]:
        """Return the agent's state in that conversation, without the changes of a running turn."""
        occupancy = self.members.held[-1].occupancy
        if chat.state is None and occupancy.initial is None:
            async with self.taken_by(chat):
                pass
        return (occupancy.initial if chat.state is None else chat.state) or {}

    async def control(self, chat: ChatSnapshot, action: str, token: CancellationToken) -> None:
        """Reset, pause or resume the agent, which must have that conversation."""
        await control(self.agent, action, token)
        chat.is_paused = self.members.held[-1].occupancy.is_paused = action == "pause"

    async def has_stopped(self) -> bool:
        """Wait a bounded time for aborted turns to stop, and return whether they have."""
        return all([await token.wait_stopped() for token in _aborted(self.members.held)])

    async def _load(self, chat: ChatSnapshot) -> None:
        held = self.members.held
        await _repair(held)
        root = held[-1].occupancy
        if root.is_paused:
            await control(self.agent, "resume", CancellationToken())
            root.is_paused = False
        await _switch(
            held, {**chat.inner, "": chat.state}, [member for member in held if member.occupancy.conversation is chat]
        )
        if chat.is_paused:
            await self.control(chat, "pause", CancellationToken())
        for member in held:
            member.occupancy.conversation = chat


class _Lease:
    """A running turn's view of the agents inside tools."""

    def __init__(self, members: Members, chat: ChatSnapshot) -> None:
        self._members = members
        self.agents = list(members.agents.values())
        self._held = set(members.held)
        paths = {member.path for member in members.all if member not in self._held}
        self.borrowed = {path: state for path, state in chat.inner.items() if path in paths}
        """The conversation's states of borrowed members."""
        self.failure: SerializationError | None = None
        """Why a tool's agents can't be stored. The turn raises it, since in the tool it would become the result."""

    @property
    def relays_chunks(self) -> bool:
        """Whether the speaker passes the chunks of its model's stream on to the turn."""
        return isinstance(model_clients.speaker.get(), AssistantAgent)

    def holder_of(self, client: object) -> str | None:
        """Return the name of the agent or team that holds a model client. If several do, it is the one that speaks."""
        candidates = (team_of(model_clients.speaker.get(), self.agents), *self.agents)
        return next((one.name for one in candidates if any(held is client for held in models.clients_of(one))), None)

    @asynccontextmanager
    async def borrowing(self, agents: Iterable[Participant]) -> AsyncIterator[None]:
        """Give these agents the conversation's history during the block, and their own again afterwards."""
        skipped = _borrowed.get()
        members = [
            member for member in self._members.within(agents) if member not in self._held and id(member) not in skipped
        ]
        if not members:
            yield
            return
        async with _locked(members):
            await _repair(members)
            own = {member: (await member.save(), member.occupancy.conversation) for member in members}
            await _switch(members, self.borrowed)
            for member in members:
                await gaps.restart_termination(member.agent)
            previous = _borrowed.set(skipped | set(map(id, members)))
            try:
                yield
                self.borrowed |= await self._storable_states(members)
            finally:
                _borrowed.reset(previous)
                await _give_back(own)

    async def save(self, agents: Iterable[Participant]) -> dict[str, Any]:
        """Return the states of all that these agents contain, for a tool's step."""
        members = self._members.within(agents, borrowed=True)
        states = await self._storable_states([member for member in members if member in self._held and member.path])
        borrowed = {
            member.path: self.borrowed[member.path]
            for member in members
            if member.path and member.path in self.borrowed
        }
        return states | borrowed

    async def _storable_states(self, members: Iterable[Member]) -> dict[str, Any]:
        try:
            return await _states_of(members)
        except SerializationError as error:
            self.failure = error
            return {}

    async def load(self, states: Mapping[str, Any]) -> None:
        """Restore the states that ``save`` has returned."""
        for member in self._members.all:
            if member.path and member.path in states:
                if member in self._held:
                    await member.load(states[member.path])
                else:
                    self.borrowed[member.path] = states[member.path]


async def _states_of(members: Iterable[Member]) -> dict[str, Any]:
    return {member.path: await member.save_for_store() for member in members if member.path is not None}


def _aborted(members: Iterable[Member]) -> set[ChatToken]:
    return {member.occupancy.aborted for member in members if member.occupancy.aborted is not None}


async def _repair(members: Sequence[Member]) -> None:
    for token in _aborted(members):
        if not await token.wait_stopped():
            raise RuntimeError(
                f"{members[-1].name!r} can't start a turn, because a cancelled turn is still running: don't suppress"
                " CancelledError, or give host() a function that makes an agent for each conversation"
            )
        await token.repair_teams()


async def _switch(members: Sequence[Member], states: Mapping[str, Any], own: Sequence[Member] = ()) -> None:
    """Load these states. ``own`` have no other conversation's history to clear."""
    used = [member for member in members if member.occupancy.initial is not None]
    for member in members:
        member.occupancy.conversation = member.occupancy.aborted = None  # in case what follows fails
        if member not in used:
            member.occupancy.initial = await member.save()
        elif member not in own:
            await member.clear()
    for member in members:
        is_stale = member in own or (isinstance(member, PartMember) and member in used)  # its agent's reset clears it
        if member.path is not None and (is_stale or states.get(member.path) is not None):
            await member.load(states.get(member.path))


async def _give_back(own: Mapping[Member, tuple[Mapping[str, Any], object]]) -> None:
    for member in own:
        await member.clear()
    for member, (state, conversation) in own.items():
        await member.load(state)
        member.occupancy.conversation = conversation


@asynccontextmanager
async def _locked(members: Iterable[Member]) -> AsyncIterator[None]:
    unique = {id(member.occupancy): member for member in members}
    async with AsyncExitStack() as locks:
        for key in sorted(unique):
            await locks.enter_async_context(_locked_member(unique[key]))
        yield


@asynccontextmanager
async def _locked_member(member: Member) -> AsyncIterator[None]:
    occupancy, handler = member.occupancy, running_handler()
    if handler is not None and occupancy.handler is not None and occupancy.handler.waits_for(handler):
        raise RuntimeError(
            f"deadlock: {member.name!r} was called by something that it is waiting for: use another conversation, and"
            " give host() a function that makes an agent for each conversation"
        )
    async with occupancy.lock:
        occupancy.handler = handler
        try:
            yield
        finally:
            occupancy.handler = None
