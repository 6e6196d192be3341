"""The objects that hold a conversation's history: the hosted agent, and the agents, teams and contexts inside it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from autogen_agentchat.agents import BaseChatAgent
from autogen_core import CancellationToken
from pydantic import BaseModel

from zmqagents._logging import Log
from zmqagents.agentchat import gaps
from zmqagents.agentchat.compat import ChatToken, Participant, control, inner_agents
from zmqagents.agentchat.remote import RemoteAgent
from zmqagents.agentchat.wire import read, write
from zmqagents.conversations.objects import copied
from zmqagents.errors import SerializationError
from zmqagents.runtime.api.agents import RunningHandler
from zmqagents.runtime.api.serialization import JsonList, encode_state

logger = Log()

_MODEL, _WITH_MODELS = "$model", "$with_models"


@dataclass(eq=False)
class Occupancy:
    """Tracks the user of an object. It is stored on the object, which several factories and hosts may share."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    handler: RunningHandler | None = None
    """The holder of the lock."""
    conversation: object = None
    """The conversation whose history is loaded."""
    aborted: ChatToken | None = None
    """The token of a failed turn, until its changes are rolled back."""
    initial: Mapping[str, Any] | None = None
    """The state with which conversations start."""
    is_paused: bool = False
    factory_uses: int = 0
    """How many results of factories have included it."""


class Member:
    """An agent or team. ``path`` names its state; it is None if its parent's state includes that."""

    def __init__(self, agent: Any, path: str | None, name: str) -> None:
        self.agent = agent
        self.path = path
        self.name = name
        self.occupancy: Occupancy = vars(agent).setdefault(gaps.OCCUPANCY, Occupancy())

    async def save(self) -> Mapping[str, Any]:
        """Return a copy of its state: an agent may return lists that it still appends to."""
        state = dict(await self.agent.save_state())
        if gaps.saves_plain_messages(self.agent):
            state["llm_context"]["messages"] = JsonList(state["llm_context"]["messages"])
        return state if gaps.saves_a_copy(self.agent) else copied(state)

    async def load(self, state: Mapping[str, Any] | None) -> None:
        """Restore a state, by default the initial one."""
        if state is not None and _WITH_MODELS in state:
            state = _with_models(state[_WITH_MODELS])
        with gaps.loading():
            await self.agent.load_state(copied(dict((self.occupancy.initial if state is None else state) or {})))

    async def clear(self) -> None:
        """Remove another conversation's history, including what its state doesn't cover."""
        await control(self.agent, "reset", CancellationToken())
        await self.load(None)

    async def save_for_store(self) -> Mapping[str, Any]:
        """Return the state in a storable form. Raises SerializationError."""
        state = await self.save()
        if not self.path or _is_storable(state):
            return state
        # AgentChat itself never saves such an inner agent, so its state may hold models.
        return {_WITH_MODELS: self._checked(_without_models(state))}

    def _checked(self, state: Mapping[str, Any]) -> Mapping[str, Any]:
        try:
            encode_state(state)
        except SerializationError as error:
            raise SerializationError(
                f"the state of {self.name!r} can't be stored and loaded unchanged, so let its save_state return only"
                f" data: {error}"
            ) from None
        return state


class PartMember(Member):
    """A part of an agent that holds history, such as its model context."""

    def __init__(self, part: gaps.Part, path: str | None, name: str) -> None:
        super().__init__(part.parent, path, name)
        self._part = part

    async def save(self) -> Mapping[str, Any]:
        """Return a copy of the part's state."""
        state: Mapping[str, Any] = copied(dict(await self._part.save()))
        return state

    async def load(self, state: Mapping[str, Any] | None) -> None:
        """Restore a state, by default the initial one."""
        with gaps.loading():
            await self._part.load(copied(dict((self.occupancy.initial if state is None else state) or {})))

    async def clear(self) -> None:
        """Restore the initial state."""
        await self.load(None)

    async def save_for_store(self) -> Mapping[str, Any]:
        """Return the state. Raises SerializationError if it can't be stored."""
        return self._checked(await self.save())


class RemoteMember(Member):
    """A ``RemoteAgent`` in a tool. Its history stays with its host, so only the conversation's name is exchanged."""

    async def save(self) -> Mapping[str, Any]:
        """Return a state that has only the conversation's name."""
        return {"conversation": self.agent.conversation}

    async def load(self, state: Mapping[str, Any] | None) -> None:
        """Switch to the state's conversation, by default a new one."""
        self.agent._switch_to(None if state is None else state.get("conversation"))  # noqa: SLF001

    async def clear(self) -> None:
        """Switch to a new conversation."""
        await self.load(None)


class Members:
    """The members of a hosted agent: itself, and everything inside it that holds history.

    An agent that only a tool's function names may well be used by other code, too. It is *borrowed*: it belongs to the
    conversation only while that tool runs.
    """

    def __init__(self, root: Participant, *, is_shared: bool) -> None:
        self._is_shared = is_shared
        self._of_agent: dict[int, list[Member]] = {}
        self._paths: set[str] = set()
        self.agents: dict[int, Participant] = {id(root): root}
        self._visit(root, "")
        self._of_agent[id(root)] = [*self._parts_of(root, ""), Member(root, "", root.name)]
        self.held = self.within([root])
        """The members that a turn has from its start to its end. Inner ones come first, and the last is the root."""
        self.all = [member for members in self._of_agent.values() for member in members]
        for member in () if is_shared else self.held:
            member.occupancy.factory_uses += 1
        shared = [member for member in self.held if member.occupancy.factory_uses == 2]
        if shared and not is_shared:
            text = "conversations with %r run one at a time, because they share %r: create it inside the factory"
            logger.warning("conversations-share-agent", text, root.name, shared[-1].name)

    def within(self, agents: Iterable[Participant], *, borrowed: bool = False) -> list[Member]:
        """Return the members of these agents, and of what is inside them; inner ones first."""
        found = dict.fromkeys(map(id, agents))
        pending = list(found)
        while pending:
            if (agent := self.agents.get(pending.pop())) is not None:
                inner = [id(child) for child in inner_agents(agent, named=borrowed) if id(child) not in found]
                found.update(dict.fromkeys(inner))
                pending += inner
        return [member for key, members in self._of_agent.items() if key in found for member in members]

    def _visit(self, parent: Participant, prefix: str) -> None:
        agents = {id(agent): agent for agent in inner_agents(parent, named=True) if id(agent) not in self.agents}
        self.agents.update(agents)
        for key, agent in agents.items():
            path = self._new_path(prefix + agent.name)
            self._visit(agent, f"{path}/")
            self._of_agent[key] = [*self._parts_of(agent, f"{path}/"), *self._member_of(agent, parent, path)]

    def _new_path(self, path: str) -> str:
        while path in self._paths:
            path += "'"
        self._paths.add(path)
        return path

    def _parts_of(self, agent: Participant, prefix: str) -> Iterator[Member]:
        for part in gaps.parts_of(agent):
            path = None if part.is_saved else self._new_path(f"{prefix}.{part.name}")
            yield PartMember(part, path, f"the {part.name} of {agent.name}")

    def _member_of(self, agent: Participant, parent: Participant, path: str) -> Iterator[Member]:
        # A factory may share a stateless agent, such as a UserProxyAgent, without making its conversations take turns.
        if not self._is_shared and type(agent).save_state is BaseChatAgent.save_state:
            return
        if gaps.saves_inner_agents(parent):
            yield Member(agent, None, agent.name)
        elif not isinstance(agent, RemoteAgent):
            yield Member(agent, path, agent.name)
        elif not agent._is_named:  # noqa: SLF001 - a named conversation is shared on purpose
            yield RemoteMember(agent, path, agent.name)


def _is_storable(state: Mapping[str, Any]) -> bool:
    try:
        encode_state(state)
    except SerializationError:
        return False
    return True


def _without_models(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return {_MODEL: list(write(value))}
    if type(value) is dict:
        return {key: _without_models(item) for key, item in value.items()}
    return type(value)(map(_without_models, value)) if type(value) in (list, tuple) else value


def _with_models(value: Any) -> Any:
    if type(value) is dict:
        if _MODEL in value:
            return read(value[_MODEL], BaseModel)
        return {key: _with_models(item) for key, item in value.items()}
    return type(value)(map(_with_models, value)) if type(value) in (list, tuple) else value
