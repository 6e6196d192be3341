"""What the classes of AgentChat and autogen-ext leave out of their saved state, and how hosting makes up for it.

A local agent stays in memory, so nobody notices. A hosted one is reloaded after each restart, failure and change of
conversation, also by newer code. Classes of autogen-ext are recognised by name, since each needs an extra to import.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import copy
import inspect
import json
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from autogen_agentchat.agents import AssistantAgent, BaseChatAgent, SocietyOfMindAgent
from autogen_agentchat.base import (
    AndTerminationCondition,
    ChatAgent,
    OrTerminationCondition,
    Team,
    TerminationCondition,
)
from autogen_agentchat.conditions import ExternalTermination
from autogen_agentchat.messages import BaseChatMessage, HandoffMessage, MessageFactory, StructuredMessage, TextMessage
from autogen_agentchat.teams import BaseGroupChat, Swarm
from autogen_core import AgentId
from autogen_core.model_context import ChatCompletionContext, ChatCompletionContextState
from autogen_core.models import ChatCompletionClient
from autogen_core.tools import BaseTool, Workbench

from zmqagents._tasks import setting
from zmqagents.agentchat.compat import Participant, is_a
from zmqagents.agentchat.images import undecoded
from zmqagents.agentchat.internals import GraphFlowManager, SelectorGroupChatManager
from zmqagents.conversations.objects import copied, is_shipped
from zmqagents.runtime.api.agents import patch

OCCUPANCY = "_zmqagents_occupancy"

_REMOTE_THREAD = "its thread is stored by the service: use an AssistantAgent with that service's model client"
_UNSUPPORTED = {
    "AzureAIAgent": _REMOTE_THREAD,
    "MultimodalWebSurfer": "its browser's pages and cookies can't be saved: create and close it inside a tool",
    "OpenAIAssistantAgent": _REMOTE_THREAD,
}

_COVERED = (ChatAgent, Team, ChatCompletionContext, ChatCompletionClient, BaseTool, Workbench)
"""What the host saves by itself, and what conversations share on purpose."""

_loading = ContextVar("zmqagents_loading", default=False)


class Part(NamedTuple):
    """Something in an agent that holds history."""

    name: str
    parent: object
    save: Callable[[], Awaitable[Mapping[str, Any]]]
    load: Callable[[Mapping[str, Any]], Awaitable[None]]
    is_saved: bool
    """Whether the agent's state includes it. Even then, the agents of a factory may share it."""


def parts_of(agent: Participant) -> Iterator[Part]:
    """Yield the agent's model contexts, and a surfer's history."""
    is_saved = type(agent).save_state not in (BaseChatAgent.save_state, SocietyOfMindAgent.save_state)
    for name, value in list(vars(agent).items()):
        if isinstance(value, ChatCompletionContext):
            yield Part(name.lstrip("_"), value, value.save_state, value.load_state, is_saved)
    if is_shipped(agent, "FileSurfer", "MultimodalWebSurfer"):
        surfer = vars(agent).setdefault("_zmqagents_surfer", _Surfer(agent))
        yield Part("history", surfer, surfer.save, surfer.load, is_saved=False)


class _Surfer:
    """The chat history of a surfer and, for files, the page that is open."""

    def __init__(self, agent: Any) -> None:
        self._agent = agent
        self._files = agent._browser if is_shipped(agent, "FileSurfer") else None

    async def save(self) -> Mapping[str, Any]:
        state = ChatCompletionContextState(messages=self._agent._chat_history).model_dump()
        if self._files is not None:
            state |= {"path": self._files.path, "page": self._files.viewport_current_page}
        return state

    async def load(self, state: Mapping[str, Any]) -> None:
        self._agent._chat_history = ChatCompletionContextState.model_validate(state).messages
        if self._files is not None:
            self._files.history.clear()
            self._files.history.append((state["path"], 0.0))  # set_path reads the present path
            self._files.set_path(state["path"])
            self._files.viewport_current_page = min(state["page"], len(self._files.viewport_pages) - 1)


def unsupported(agent: Participant) -> Iterator[str]:
    """Yield why the agent can't be isolated, persisted and rolled back."""
    for name, reason in _UNSUPPORTED.items():
        if is_shipped(agent, name):
            yield f"{name} {agent.name!r} can't be isolated, persisted and rolled back, because {reason}"


def unshareable(agent: Participant) -> Iterator[str]:
    """Yield why conversations can't take turns with one object of a custom agent that has no ``save_state``."""
    if type(agent).save_state is BaseChatAgent.save_state and (names := _unsaved_attributes(agent)):
        yield (
            f"{type(agent).__name__} {agent.name!r} has no save_state, so conversations would lose or share what it"
            f" keeps in {', '.join(names)}: give host() a factory that creates it, such as lambda:"
            f" {type(agent).__name__}(...), or define save_state and load_state"
        )


def _unsaved_attributes(agent: Participant) -> list[str]:
    """Return the application's attributes that might hold a memory, also those that a method has yet to assign."""
    own: set[str] = set(vars(agent))
    inherited: set[str] = set()
    for cls in type(agent).__mro__:
        if cls.__module__.startswith(("autogen_core.", "autogen_agentchat.", "autogen_ext.", "zmqagents.")):
            inherited.update(getattr(cls, "__static_attributes__", ()), vars(cls))
        elif cls not in BaseChatAgent.__mro__:
            own.update(getattr(cls, "__static_attributes__", ()))
            own.update(name for name, value in vars(cls).items() if not hasattr(value, "__get__"))
    names = (name for name in own - inherited if not name.endswith("__") and not name.startswith("_zmqagents"))
    return sorted(name for name in names if not _is_covered(inspect.getattr_static(agent, name, None)))


def _is_covered(value: object) -> bool:
    items = [value]
    if isinstance(value, dict):
        items = list(value.values())
    elif isinstance(value, list | tuple):
        items = list(value)
    return bool(items) and all(inspect.isroutine(item) or is_a(item, *_COVERED) for item in items)


def saves_inner_agents(agent: Participant) -> bool:
    """Return whether its state is known to include that of its ``inner_agents``. A MessageFilterAgent's doesn't."""
    return isinstance(agent, BaseGroupChat | SocietyOfMindAgent)


def saves_a_copy(agent: Any) -> bool:
    """Return whether the agent's state is known to share no object with it, like the result of ``model_dump``."""
    return type(agent).save_state in (AssistantAgent.save_state, BaseGroupChat.save_state)


def saves_plain_messages(agent: Any) -> bool:
    """Return whether the agent's state has a list of model messages, which consist of strings, booleans and None."""
    is_assistant = type(agent).save_state is AssistantAgent.save_state
    return is_assistant and type(agent.model_context).save_state is ChatCompletionContext.save_state


@contextmanager
def loading() -> Iterator[None]:
    """Apply this module's corrections to the states that are loaded in the block."""
    with setting(_loading, value=True), undecoded():
        yield


# -- termination conditions --------------------------------------------------------------------------------------------


def _is_stock(condition: TerminationCondition) -> bool:
    """Return whether this is a built-in condition that is safe to copy and reset.

    An ExternalTermination is shared on purpose, and what a custom condition means by ``reset`` is unknown.
    """
    return type(condition).__module__.startswith("autogen_agentchat.") and type(condition) is not ExternalTermination


def unshare_termination(agent: Participant) -> None:
    """Give a new team a condition of its own, or the teams of a factory could count each other's messages."""
    if isinstance(agent, BaseGroupChat) and not agent._initialized and agent._termination_condition is not None:
        agent._termination_condition = _copy_of(agent._termination_condition)


def _copy_of(condition: Any) -> Any:
    if not _is_stock(condition):
        return condition
    clone = copy.copy(condition)
    if isinstance(condition, AndTerminationCondition | OrTerminationCondition):
        clone._conditions, clone._stop_messages = tuple(map(_copy_of, condition._conditions)), []
    return clone


async def restart_termination(agent: Participant) -> None:
    """Reset a team's termination conditions, which are not saved. A timeout would otherwise count idle time."""
    if isinstance(agent, BaseGroupChat) and not agent._is_running and agent._termination_condition is not None:
        await _restart(agent._termination_condition)


async def _restart(condition: Any) -> None:
    if type(condition) in (AndTerminationCondition, OrTerminationCondition):
        condition._stop_messages = []
        for inner in condition._conditions:
            await _restart(inner)
    elif _is_stock(condition):
        await condition.reset()


# -- teams -------------------------------------------------------------------------------------------------------------


async def _manager_of(team: BaseGroupChat) -> Any:
    if not team._initialized:
        await team._init(team._runtime)
    manager = AgentId(team._group_chat_manager_topic_type, team._team_id)
    return await team._runtime.try_get_underlying_agent_instance(manager)


async def addressed(team: Participant, messages: Sequence[BaseChatMessage]) -> Sequence[BaseChatMessage]:
    """Address the input to the agent that asked, if a Swarm has handed off to the user and takes only a handoff."""
    if not isinstance(team, Swarm) or not messages or any(isinstance(message, HandoffMessage) for message in messages):
        return messages
    names, thread = team._participant_names, (await _manager_of(team))._message_thread
    last = next((message for message in reversed(thread) if isinstance(message, HandoffMessage)), None)
    if last is None or last.target in names:
        return messages
    *earlier, final = messages
    target = last.source if last.source in names else names[0]
    if isinstance(final, TextMessage):
        return [*earlier, HandoffMessage(source=final.source, target=target, content=final.content)]
    return [*messages, HandoffMessage(source=final.source, target=target, content="Continue.")]


def install_patches() -> None:
    """Install the corrections, which act only within ``loading``. Idempotent."""
    _patch_loading(MessageFactory, "create", _with_any_message)
    _patch_loading(BaseGroupChat, "load_state", _with_present_members)
    _patch_loading(GraphFlowManager, "load_state", _with_triggers)
    _patch_loading(SelectorGroupChatManager, "load_state", _with_new_context)


def _patch_loading(owner: type[Any], name: str, correct: Callable[[Any], Any]) -> None:
    """Replace a method by ``correct`` of it within ``loading``. Other calls go straight to the original."""

    def wrap(original: Callable[..., Any]) -> Callable[..., Any]:
        corrected = correct(original)

        def call(*arguments: Any, **options: Any) -> Any:
            return (corrected if _loading.get() else original)(*arguments, **options)

        async def call_async(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        return call_async if inspect.iscoroutinefunction(original) else call

    patch(owner, name, wrap)


def _with_any_message(original: Callable[..., Any]) -> Callable[..., Any]:
    def create(self: MessageFactory, data: Mapping[str, Any], *arguments: Any, **options: Any) -> Any:
        cls = self._message_types.get(data.get("type", ""))
        if cls is None and "source" in data:  # it was registered for a member that has left the team
            content = data.get("content", "")
            text = content if isinstance(content, str) else json.dumps(content, default=str)
            return TextMessage(source=data["source"], content=text)
        if cls is not None and issubclass(cls, StructuredMessage):  # saved by field name, but loaded by alias
            return cls.model_validate(data, by_name=True)
        return original(self, data, *arguments, **options)

    return create


def _with_present_members(original: Callable[..., Any]) -> Callable[..., Any]:
    async def load_state(self: BaseGroupChat, state: Mapping[str, Any], *arguments: Any, **options: Any) -> None:
        stored = state.get("agent_states")
        if stored is not None and list(stored) != [*self._participant_names, self._group_chat_manager_name]:
            state = {**state, "agent_states": await _reconciled(self, stored)}
        await original(self, state, *arguments, **options)

    return load_state


async def _reconciled(team: BaseGroupChat, stored: Mapping[str, Any]) -> dict[str, Any]:
    """Fit stored states to the team's present members. New ones start empty, and the next speaker is a member."""
    names, manager_name, states = team._participant_names, team._group_chat_manager_name, dict(stored)
    for member in team._participants:
        if member.name not in states:
            initial = getattr(vars(member).get(OCCUPANCY), "initial", None) or await member.save_state()
            states[member.name] = {"agent_state": copied(dict(initial)), "message_buffer": []}
    old_names = [name for name, state in stored.items() if "message_thread" not in state]
    if manager_name not in states:  # the team has another class
        manager = await _manager_of(team)
        await manager.reset()
        threads = [state["message_thread"] for state in stored.values() if "message_thread" in state]
        states[manager_name] = {**await manager.save_state(), "message_thread": threads[0] if threads else []}
        return states
    state = states[manager_name] = dict(states[manager_name])
    if (index := state.get("next_speaker_index")) is not None:
        upcoming = [name for name in old_names[index:] if name in names]
        state["next_speaker_index"] = names.index(upcoming[0]) if upcoming and index else 0
    if state.get("current_speaker", names[0]) not in names:
        state["current_speaker"] = names[0]
    return states


def _with_triggers(original: Callable[..., Any]) -> Callable[..., Any]:
    """Restore which edges have made a node ready. The state omits them, so a loop would run only once more."""

    async def load_state(self: GraphFlowManager, *arguments: Any, **options: Any) -> None:
        unqueued = {node: dict.fromkeys(groups, False) for node, groups in self._activation.items()}
        await original(self, *arguments, **options)
        self._triggered_activation_groups = {}
        groups = {node: set(counts) for node, counts in self._remaining.items()}
        is_same = groups == {node: set(counts) for node, counts in self._origin_remaining.items()}
        if not is_same or not set(self._ready) <= set(self._graph.nodes):  # another graph starts from its top
            self._enqueued_any = unqueued
            return self._reset_execution_state()
        for node in self._ready:
            for group, kind in self._activation.get(node, {}).items():
                if self._enqueued_any[node][group] if kind == "any" else self._remaining[node][group] <= 0:
                    self._save_triggered_activation_group(node, group)
        return None

    return load_state


def _with_new_context(original: Callable[..., Any]) -> Callable[..., Any]:
    """Reset the selector's context before a load, which appends the thread to whatever is there."""

    async def load_state(self: SelectorGroupChatManager, *arguments: Any, **options: Any) -> None:
        await self._model_context.clear()
        for message in self._model_context._initial_messages or ():
            await self._model_context.add_message(message)
        await original(self, *arguments, **options)

    return load_state
