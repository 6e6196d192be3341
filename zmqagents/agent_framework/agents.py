"""The hosting side: Core agents for the sessions of callers, and for named conversations."""

from __future__ import annotations

import uuid
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any
from weakref import WeakSet

from agent_framework import AgentResponse, AgentSession, Message, SupportsAgentRun, WorkflowAgent
from autogen_core import MessageContext, rpc

from zmqagents.agent_framework.runner import Runner, workflows_with_history
from zmqagents.agent_framework.sessions import apply_changes, changes_between, read_state, snapshot, write_state
from zmqagents.agent_framework.wire import (
    EXCEPTIONS,
    FrameworkAnswer,
    FrameworkSession,
    FrameworkTask,
    FrameworkTurn,
    agent_type,
    conversation_type,
)
from zmqagents.config import Concurrency
from zmqagents.conversations.agent import HostedAgent
from zmqagents.conversations.hosting import check_per_agent, configured
from zmqagents.conversations.objects import copied
from zmqagents.conversations.transcript import RecentTurns
from zmqagents.conversations.turn import Turn, digest_of
from zmqagents.runtime.limits.concurrency import share_slots
from zmqagents.runtime.runtime import ZmqAgentRuntime

MAX_SESSIONS = 100
"""Copies of sessions that a slot caches. The least recently used are dropped, and sent again with their next turn."""
MAX_WORKFLOWS = 1_000
"""Workflows of conversations that have left memory. The oldest are dropped, and restart from their sessions."""

_SHARED_WORKFLOW = (
    "a workflow remembers its runs, so conversations can't share one, not even as a tool: give host() a function that"
    " builds it each time, such as lambda: build_workflow().as_agent(name='team')"
)


async def host(
    runtime: ZmqAgentRuntime,
    agent: SupportsAgentRun | Callable[[], SupportsAgentRun],
    *,
    per_agent: int | None = 1,
    per_process: int | None = None,
    per_cluster: int | None = None,
    max_queued: int | None = None,
    expire_s: float | None = None,
) -> None:
    """Serve an Agent Framework agent under its name, for ``RemoteAgent``.

    Several processes can host the same name.

    Args:
        runtime: The runtime that hosts the sessions and conversations.
        agent: An agent, or a factory that creates one per session. Workflows need a factory.
        per_agent: Must be 1 or None: a conversation takes one turn at a time.
        per_process: The maximum number of concurrent turns in this process, as in ``@concurrency``.
        per_cluster: The maximum number of concurrent turns in all hosts together.
        max_queued: The maximum number of queued turns, as in ``@concurrency``.
        expire_s: Delete a named conversation after it has been unused for this long.

    Raises:
        TypeError: ``agent`` is neither an agent nor a function that returns one, or sessions would share a workflow.
        ValueError: The agent has no name, or the name is taken.
        ConfigError: A limit or ``expire_s`` is invalid.
    """
    check_per_agent(per_agent)
    limits = Concurrency(per_process=per_process, per_cluster=per_cluster, max_queued=max_queued)
    if isinstance(agent, WorkflowAgent) or workflows_with_history(agent):
        raise TypeError(_SHARED_WORKFLOW)
    first: Any = agent() if not isinstance(agent, SupportsAgentRun) and callable(agent) else agent
    if not isinstance(first, SupportsAgentRun):
        raise TypeError(f"host() takes an agent of Agent Framework, or a function that makes one, not {first!r:.80}")
    if not first.name:
        raise ValueError("host() needs an agent with a name, by which callers find it")
    name, description = first.name, first.description or f"The agent {first.name}"
    make = (lambda: first) if first is agent else _without_sharing(agent)
    slot, conversation = (
        configured(FrameworkAgent, limits),
        configured(Conversation, Concurrency(per_agent=1), expire_s),
    )
    share_slots(conversation, agent_type(name))
    workflows: OrderedDict[str, Runner] = OrderedDict()
    runtime.register_exception(*EXCEPTIONS)
    await slot.register(runtime, agent_type(name), lambda: slot(name, description, make))
    await conversation.register(runtime, conversation_type(name), lambda: conversation(name, make, workflows))


def _without_sharing(factory: Any) -> Callable[[], SupportsAgentRun]:
    used: WeakSet[Any] = WeakSet()

    def make() -> SupportsAgentRun:
        agent = factory()
        workflows = workflows_with_history(agent)
        if not used.isdisjoint(workflows):
            raise TypeError(_SHARED_WORKFLOW)
        used.update(workflows)
        return agent

    return make


def _check_name(hosted: str, asked: str) -> None:
    if asked != hosted:
        raise LookupError(
            f"agent type {agent_type(hosted)!r} is {hosted!r} here, and not {asked!r}: rename one of them"
        )


@dataclass
class _CachedSession:
    """The copy of a caller's session."""

    session: AgentSession
    runner: Runner
    revision: str
    """Empty after a failed turn, which makes the caller's state authoritative."""


class FrameworkAgent(HostedAgent):
    """Runs a hosted agent for the sessions of one slot."""

    def __init__(self, name: str, description: str, make: Callable[[], SupportsAgentRun]) -> None:
        super().__init__(description)
        self._name = name
        self._make = make
        self._sessions: OrderedDict[str, _CachedSession] = OrderedDict()

    @rpc
    async def on_text(self, message: str, ctx: MessageContext) -> str:
        """Answers a text, without a memory of earlier ones."""
        request = FrameworkTurn(self._name, [Message("user", [message]).to_dict()], None, {}, streamed=False)
        turn = Turn(self._name, self.id.key, ctx.message_id)
        answer = await Runner(self._make).run(request, None, turn, ctx.cancellation_token)
        return AgentResponse.from_dict(answer.response or {}).text

    @rpc
    async def on_turn(self, message: FrameworkTurn, ctx: MessageContext) -> FrameworkAnswer:
        """Run the agent; what it streams is sent as parts."""
        _check_name(self._name, message.agent)
        turn = Turn(self._name, "" if message.session is None else message.session.session_id, ctx.message_id)
        if message.session is None:
            return await Runner(self._make).run(message, None, turn, ctx.cancellation_token)
        held = self._take(message.session)
        if held is None:
            return FrameworkAnswer(None, None)
        session, before, held.revision = held.session, snapshot(held.session.state), ""
        try:
            answer = await held.runner.run(message, session, turn, ctx.cancellation_token)
        finally:
            self._sessions[session.session_id] = held
            if len(self._sessions) > MAX_SESSIONS:
                self._sessions.popitem(last=False)
        changes, held.revision = write_state(changes_between(before, session.state)), uuid.uuid4().hex
        answer.session = FrameworkSession(session.session_id, session.service_session_id, held.revision, changes)
        return answer

    def _take(self, given: FrameworkSession) -> _CachedSession | None:
        """The session as the caller has it; None if the caller has to send all of it."""
        held = self._sessions.get(given.session_id)
        if not given.revision:
            session = AgentSession(session_id=given.session_id)
            session.state = read_state(given.state)
            if held is None or (held.session.state and not session.state):  # a new session may reuse an id
                held = _CachedSession(session, Runner(self._make), "")
            held.session = session
        elif held is None or held.revision != given.revision:
            return None
        else:
            apply_changes(held.session.state, read_state(given.state))
        self._sessions.pop(given.session_id, None)
        held.session.service_session_id = given.service_session_id
        return held


class Conversation(HostedAgent):
    """A named conversation. Each turn works on a copy of its session, which replaces the original on success.

    Checkpoints can't be persisted without pickle. So a workflow waits in ``workflows``, under the conversation's
    revision, for the next instance in this process: a failed job ends the present one.
    """

    def __init__(self, name: str, make: Callable[[], SupportsAgentRun], workflows: OrderedDict[str, Runner]) -> None:
        super().__init__(f"A conversation with {name}")
        self._name = name
        self._make = make
        self._workflows = workflows
        self._runner = Runner(make)
        self._session: dict[str, Any] = AgentSession().to_dict()
        self._revision = ""
        self._recent = RecentTurns({})

    @rpc
    async def on_task(self, message: FrameworkTask, ctx: MessageContext) -> FrameworkAnswer:
        """Run the agent, once per id."""
        request = message.turn
        _check_name(self._name, request.agent)
        digest = digest_of([request.messages, request.arguments])
        known = self._recent.response_to(message.id, digest)
        if known is not None:
            return FrameworkAnswer(copied(known[0]), None, known[1])
        session = AgentSession.from_dict(copied(self._session))
        turn = Turn(self._name, self.id.key, message.id or ctx.message_id)
        answer = await self._runner.run(request, session, turn, ctx.cancellation_token)
        self._session, self._revision = session.to_dict(), uuid.uuid4().hex
        if message.id and not message.is_job:
            self._recent.add(message.id, digest, [copied(answer.response), answer.response_format])
        return answer

    async def save_state(self) -> Mapping[str, Any]:
        """The conversation as of its last successful turn."""
        return {"session": self._session, "revision": self._revision, **self._recent.state()}

    async def load_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a saved state."""
        self._session, self._revision, self._recent = state["session"], state["revision"], RecentTurns(state)
        self._runner = self._workflows.pop(self._revision, Runner(self._make))

    async def close(self) -> None:
        """The conversation leaves memory."""
        if self._runner.has_checkpoint:
            self._workflows[self._revision] = self._runner
            if len(self._workflows) > MAX_WORKFLOWS:
                self._workflows.popitem(last=False)
