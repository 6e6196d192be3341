"""Runs the agent of one session, and rolls it back after a failed turn.

An ordinary agent has all of its history in the session. A workflow also has some in its executors, with the requests
that it waits for. The framework has no public way to take a checkpoint between runs, hence the private names.
"""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from agent_framework import (
    AgentExecutor,
    AgentResponse,
    AgentSession,
    BaseAgent,
    Message,
    SupportsAgentRun,
    WorkflowAgent,
    WorkflowRunState,
)
from autogen_core import CancellationToken

from zmqagents.agent_framework.streams import as_stream
from zmqagents.agent_framework.wire import FrameworkAnswer, FrameworkTurn, FrameworkUpdate, answer_of, to_dict
from zmqagents.conversations.objects import referenced_by
from zmqagents.conversations.turn import Turn, TurnToken
from zmqagents.runtime.calls.streaming import send_part

logger = logging.getLogger("zmqagents")


class Runner:
    """An agent whose turn has failed is never used again, since it may still be running."""

    def __init__(self, make: Callable[[], SupportsAgentRun]) -> None:
        self._make = make
        self._agent: SupportsAgentRun | None = None
        self._checkpoint: Any = None
        """Of a workflow, after its last successful turn."""

    @property
    def has_checkpoint(self) -> bool:
        """Whether it holds history that the session lacks."""
        return self._checkpoint is not None

    async def run(
        self, request: FrameworkTurn, session: AgentSession | None, turn: Turn, token: CancellationToken
    ) -> FrameworkAnswer:
        """Take a turn. If this raises, the caller must discard ``session``."""
        agent, self._agent = self._agent or await self._restored(), None
        # A workflow with a pending request would mistake the session's history for responses.
        waits = _status_of(agent) == WorkflowRunState.IDLE_WITH_PENDING_REQUESTS
        response = await TurnToken().run(turn, partial(_respond, agent, request, None if waits else session), token)
        answer = answer_of(response)
        if session is not None and isinstance(agent, WorkflowAgent):
            self._checkpoint = await _checkpoint_of(agent)
        self._agent = agent
        return answer

    async def _restored(self) -> SupportsAgentRun:
        agent: Any = self._make()
        if self._checkpoint is not None:
            checkpoint, status = copy.deepcopy(self._checkpoint)
            try:
                await agent.workflow._runner.restore_checkpoint(checkpoint)  # noqa: SLF001
            except Exception as error:  # noqa: BLE001 - executors may raise anything
                logger.warning("workflow %r can't be restored, and restarts from its session: %r", agent.name, error)
                return self._make()
            agent.workflow._status = status  # noqa: SLF001
        return agent


def _status_of(agent: object) -> WorkflowRunState | None:
    return agent.workflow.status if isinstance(agent, WorkflowAgent) else None


async def _checkpoint_of(agent: WorkflowAgent) -> Any:
    try:
        return copy.deepcopy(await agent.workflow._runner.build_checkpoint()), agent.workflow.status  # noqa: SLF001
    except Exception as error:  # noqa: BLE001 - a workflow need not support checkpoints
        logger.debug("workflow %r has no checkpoint: %r", agent.name, error)
        return None


async def _respond(agent: SupportsAgentRun, request: FrameworkTurn, session: AgentSession | None) -> AgentResponse[Any]:
    run: Callable[..., Any] = agent.run
    messages = [Message.from_dict(one) for one in request.messages]
    if not request.streamed:
        return await run(messages, session=session, **request.arguments)
    given = run(messages, stream=True, session=session, **request.arguments)
    async with await as_stream(given) as stream:  # so that the model stops when the reader does
        async for update in stream:
            await send_part(FrameworkUpdate(to_dict(update)))
        return await stream.get_final_response()


def workflows_with_history(agent: object) -> list[Any]:
    """The workflows of agents in an agent and its tools. They remember earlier runs, whatever the session."""
    agents, found = [agent], []
    for one in agents:
        if isinstance(one, WorkflowAgent):
            if any(isinstance(executor, AgentExecutor) for executor in one.workflow.executors.values()):
                found.append(one.workflow)
            continue
        for tool in getattr(one, "default_options", {}).get("tools") or ():
            inner = referenced_by(getattr(tool, "func", tool))
            agents += [other for other in inner if isinstance(other, BaseAgent) and other not in agents]
    return found
