"""The objects that hold a conversation's history: the hosted agent, and the agents and teams inside it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from autogen_agentchat.agents import BaseChatAgent
from autogen_core import CancellationToken

from zmqagents.agentchat.compat import ChatToken, Participant, control, inner_agents, load_state, saves_inner_agents
from zmqagents.agentchat.remote import RemoteAgent
from zmqagents.conversations.objects import copied
from zmqagents.runtime.context import RunningHandler

logger = logging.getLogger("zmqagents")


@dataclass(eq=False)
class Occupancy:
    """Tracks the user of an agent object. It is stored on the object, which several factories and hosts may share."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    handler: RunningHandler | None = None
    """The holder of the lock."""
    conversation: object = None
    """The conversation whose history is loaded."""
    aborted: ChatToken | None = None
    """Set from a failed turn until its changes are rolled back."""
    initial: Mapping[str, Any] | None = None
    """The state with which conversations start."""
    is_paused: bool = False
    factory_uses: int = 0
    """How many results of factories have included it."""


class Member:
    """One such object. ``path`` names its state; it is None if its parent's state includes that."""

    def __init__(self, agent: Participant, path: str | None) -> None:
        self.agent = agent
        self.path = path
        self.occupancy: Occupancy = vars(agent).setdefault("_zmqagents_occupancy", Occupancy())

    async def save(self) -> Mapping[str, Any]:
        """A copy of its state: an agent may return lists that it still appends to."""
        state: Mapping[str, Any] = copied(dict(await self.agent.save_state()))
        return state

    async def load(self, state: Mapping[str, Any] | None) -> None:
        """Restore a state, by default the initial one."""
        await load_state(self.agent, copied(self.occupancy.initial if state is None else state))

    async def clear(self) -> None:
        """Remove another conversation's history, including what its state doesn't cover."""
        await control(self.agent, "reset", CancellationToken())
        await self.load(None)


class RemoteMember(Member):
    """A ``RemoteAgent`` in a tool. Its history stays with its host, so only the conversation's name is exchanged."""

    agent: RemoteAgent

    async def save(self) -> Mapping[str, Any]:
        """See Member."""
        return {"conversation": self.agent.conversation}

    async def load(self, state: Mapping[str, Any] | None) -> None:
        """See Member."""
        self.agent._switch_to(None if state is None else state.get("conversation"))  # noqa: SLF001

    async def clear(self) -> None:
        """See Member."""
        await self.load(None)


def members_of(agent: Participant, *, is_shared: bool) -> list[Member]:
    """Inner ones first. The last is the agent itself, with an empty path."""
    inner = _inner_members(agent, "", {id(agent)}, set())
    # A factory may share a stateless agent, such as a UserProxyAgent, without making its conversations take turns.
    needed = [one for one in inner if is_shared or type(one.agent).save_state is not BaseChatAgent.save_state]
    members = [*needed, Member(agent, "")]
    for member in () if is_shared else members:
        member.occupancy.factory_uses += 1
        if member.occupancy.factory_uses == 2:
            text = "conversations with %r run one at a time, because they share %r: create it inside the factory"
            logger.warning(text, agent.name, member.agent.name)
    return members


def _inner_members(parent: Participant, prefix: str, seen: set[int], paths: set[str]) -> Iterator[Member]:
    agents = {id(agent): agent for agent in inner_agents(parent) if id(agent) not in seen}
    seen.update(agents)
    for agent in agents.values():
        path = prefix + agent.name
        while path in paths:
            path += "'"
        paths.add(path)
        yield from _inner_members(agent, f"{path}/", seen, paths)
        if saves_inner_agents(parent):
            yield Member(agent, None)
        elif not isinstance(agent, RemoteAgent):
            yield Member(agent, path)
        elif not agent._is_named:  # noqa: SLF001 - a named conversation is shared on purpose
            yield RemoteMember(agent, path)
