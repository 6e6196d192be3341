"""The patches of AgentChat that hosting needs, and its uses of private names; see ``runtime/autogen_compat.py``.

AgentChat can't abort a run. If the token is cancelled during a tool call, ``AssistantAgent`` waits forever, and its
team with it; an ``AgentTool`` runs on in a task that nobody owns. The patches add those tasks to their turn. They act
only within hosting, so agents that aren't hosted behave as before.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import asyncio
import copy
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, nullcontext
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any, TypeAlias

from autogen_agentchat.agents import MessageFilterAgent, SocietyOfMindAgent
from autogen_agentchat.base import ChatAgent, Team
from autogen_agentchat.messages import MessageFactory, StructuredMessage
from autogen_agentchat.teams import BaseGroupChat
from autogen_agentchat.teams._group_chat._base_group_chat_manager import BaseGroupChatManager
from autogen_agentchat.teams._group_chat._sequential_routed_agent import FIFOLock, SequentialRoutedAgent
from autogen_agentchat.tools._task_runner_tool import TaskRunnerTool
from autogen_core import CancellationToken, MessageContext
from autogen_core.tools import BaseTool, FunctionTool, StaticWorkbench

from zmqagents.conversations.objects import referenced_by
from zmqagents.conversations.turn import TurnToken
from zmqagents.runtime.autogen_compat import patch

Participant: TypeAlias = ChatAgent | Team

_loading = ContextVar("zmqagents_loading", default=False)


class ChatToken(TurnToken):
    """Also knows the teams that have taken part in the turn."""

    def __init__(self) -> None:
        super().__init__()
        self.team_agents: set[SequentialRoutedAgent] = set()
        self.errors: list[Exception] = []
        """What their participants have raised."""

    def cause_of(self, error: Exception) -> Exception:
        """The exception that a team has turned into the text of a RuntimeError; else ``error``."""
        return next((one for one in self.errors if f"{type(one).__name__}: {one}" in str(error)), error)

    async def repair_teams(self) -> None:
        """Clear what an aborted run leaves behind, and ``load_state`` doesn't replace."""
        for agent in list(self.team_agents):
            agent._fifo_lock = FIFOLock()
            if isinstance(agent, BaseGroupChatManager):
                agent._active_speakers.clear()
                await agent.reset()
                while not agent._output_message_queue.empty():
                    agent._output_message_queue.get_nowait()
        self.team_agents.clear()


async def control(agent: Participant, action: str, token: CancellationToken) -> None:
    """Reset, pause or resume an agent or a team."""
    if isinstance(agent, BaseGroupChat) and action != "reset":  # its own methods never return between runs
        for participant in agent._participants:
            await control(participant, action, token)
    elif isinstance(agent, Team):
        await {"reset": agent.reset, "pause": agent.pause, "resume": agent.resume}[action]()
    else:
        await {"reset": agent.on_reset, "pause": agent.on_pause, "resume": agent.on_resume}[action](token)


async def load_state(agent: Participant, state: Mapping[str, Any]) -> None:
    """A team saves structured messages by field name, but would load them by alias, and so lose their values."""
    previous = _loading.set(True)
    try:
        await agent.load_state(state)
    finally:
        _loading.reset(previous)


def saves_inner_agents(agent: Participant) -> bool:
    """Whether its state is known to include that of its ``inner_agents``."""
    return isinstance(agent, BaseGroupChat | SocietyOfMindAgent | MessageFilterAgent)


def inner_agents(owner: object) -> Iterator[Participant]:
    """The agents and teams in the attributes and tools of an agent or team."""
    for value in list(vars(owner).values()):
        items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        for item in items:
            if isinstance(item, ChatAgent | Team):
                yield item
            elif isinstance(item, FunctionTool):
                yield from (one for one in referenced_by(item._func) if isinstance(one, ChatAgent | Team))
            elif not isinstance(owner, BaseTool) and isinstance(item, BaseTool | StaticWorkbench):
                yield from inner_agents(item)


def install_patches() -> None:
    """Idempotent."""
    patch(SequentialRoutedAgent, "on_message_impl", _abortable_handler)
    patch(TaskRunnerTool, "run_stream", _abortable_tool)
    patch(FunctionTool, "run", _with_context)
    patch(MessageFactory, "create", _by_field_name)


def _abortable_handler(original: Callable[..., Any]) -> Callable[..., Any]:
    async def on_message_impl(self: SequentialRoutedAgent, message: Any, ctx: MessageContext) -> Any:
        token = ctx.cancellation_token
        if not isinstance(token, ChatToken):
            return await original(self, message, ctx)
        try:
            with token.including_this_task():
                token.team_agents.add(self)
                return await original(self, message, ctx)
        except asyncio.CancelledError:
            if not token.is_cancelled():
                raise
            return None  # the team's runtime becomes idle, which ends the run
        except Exception as error:
            token.errors.append(error)
            raise

    return on_message_impl


def _abortable_tool(original: Callable[..., Any]) -> Callable[..., Any]:
    async def run_stream(self: TaskRunnerTool, args: Any, cancellation_token: CancellationToken) -> AsyncIterator[Any]:
        with cancellation_token.including_this_task() if isinstance(cancellation_token, ChatToken) else nullcontext():
            async with aclosing(original(self, args, cancellation_token)) as events:
                async for event in events:
                    yield event

    return run_stream


def _with_context(original: Callable[..., Any]) -> Callable[..., Any]:
    """AutoGen runs synchronous tools in a thread without context variables, where ``current_turn`` would fail."""

    async def run(self: FunctionTool, args: Any, cancellation_token: CancellationToken) -> Any:
        tool = self
        if isinstance(cancellation_token, ChatToken) and not inspect.iscoroutinefunction(self._func):
            tool = copy.copy(self)
            tool._func = partial(copy_context().run, self._func)
        return await original(tool, args, cancellation_token)

    return run


def _by_field_name(original: Callable[..., Any]) -> Callable[..., Any]:
    def create(self: MessageFactory, data: Mapping[str, Any]) -> Any:
        cls = self._message_types.get(data.get("type", "")) if _loading.get() else None
        if cls is not None and issubclass(cls, StructuredMessage):
            return cls.model_validate(data, by_name=True)
        return original(self, data)

    return create
