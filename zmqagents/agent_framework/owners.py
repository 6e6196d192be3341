"""Refuses a second user of an object that remembers messages, before that user reads any.

What the host checkpoints belongs to one conversation, since restoring another's checkpoint would overwrite it. It is
claimed before the first restore. A session or a workflow that the application's code runs is claimed by that run, and
may also serve all conversations of one user.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from agent_framework import (
    AgentSession,
    Executor,
    FunctionExecutor,
    MiddlewareFailure,
    RawAgent,
    Workflow,
    WorkflowAgent,
    WorkflowRunState,
)

from zmqagents.agent_framework.compat import EXECUTOR_ATTRIBUTES, WORKFLOW_KEYS
from zmqagents.agent_framework.contents import executors_with_history, workflows_in, workflows_with_history
from zmqagents.conversations.context import current_context
from zmqagents.conversations.ownership import claim
from zmqagents.conversations.turn import Turn, current_turn
from zmqagents.runtime.api.agents import patch

SHARED_WORKFLOW = (
    "a workflow remembers its runs, so conversations can't share one, not even as a tool: give host() a function that"
    " builds it each time, such as lambda: build_workflow().as_agent(name='team')"
)
_SHARED_EXECUTOR = (
    "the executor {!r} has the messages of another conversation, and conversations can't share it: create the builder,"
    " its executors, their sessions and any inner workflow inside the function that you give host(). The agents may be"
    " shared"
)
_SHARED_SESSION = (
    "the session of an inner agent has the messages of another user or conversation: call create_session() in the tool,"
    " or inside the function that you give host(), or keep a session for each current_turn().conversation"
)
_IN_USE = "_zmqagents_in_use"
_CHECKPOINTED_FOR = "_zmqagents_conversation"
_RUN_FOR = "_zmqagents_owner"


class SharedMemoryError(MiddlewareFailure):
    """Ends the run, whereas any other exception in a tool becomes its result. Callers get a TypeError."""


def claim_checkpointed(agent: object, conversation: str) -> None:
    """Reserve an agent's workflows and executors for a conversation. Raises TypeError if another has any of them."""
    with_history = workflows_with_history(agent)
    for attributes in (vars(inner.workflow) for inner in with_history):
        if attributes.get(_IN_USE):
            raise TypeError(SHARED_WORKFLOW)
        attributes[_IN_USE] = True
    # A new workflow can have old executors, and a new executor an old session.
    for executor in executors_with_history(agent):
        for part in (executor, getattr(executor, "_session", None)):
            if part is not None and not claim(vars(part), _CHECKPOINTED_FOR, conversation, None):
                raise TypeError(_SHARED_EXECUTOR.format(executor.id))
    checkpointed = [inner.workflow for inner in (agent, *with_history) if isinstance(inner, WorkflowAgent)]
    for workflow in workflows_in(checkpointed):
        if not claim(vars(workflow), _CHECKPOINTED_FOR, conversation, None):
            raise TypeError(SHARED_WORKFLOW)


def claim_session(session: object) -> None:
    """Reserve a session for the running turn's user, if a turn runs. Raises SharedMemoryError."""
    if isinstance(session, AgentSession) and not _claim_for_turn(session):
        raise SharedMemoryError(_SHARED_SESSION)


def _claim_workflow(workflow: Workflow) -> None:
    if _RUN_FOR in vars(workflow) and _remembers_nothing(workflow):
        del vars(workflow)[_RUN_FOR]
    if not _claim_for_turn(workflow):
        raise SharedMemoryError(SHARED_WORKFLOW)


def _claim_for_turn(memory: object) -> bool:
    turn = _conversations_turn()
    if turn is None:
        return True
    user = None if turn.user is None else turn.user.id
    conversation = turn.conversation or turn.id  # a call without a session has none
    return claim(vars(memory), _RUN_FOR, conversation, user)


def _conversations_turn() -> Turn | None:
    """Return the running turn; None in a job's function or a local callee, whose Core agent owns its objects."""
    context = current_context()
    if context is not None and not context.can_ask:
        return None
    try:
        return current_turn()
    except RuntimeError:
        return None


def _remembers_nothing(workflow: Workflow) -> bool:
    """Return whether a workflow is idle, and neither its state nor its executors hold anything of the application's."""
    if workflow._is_run_active() or workflow.status is not WorkflowRunState.IDLE:  # noqa: SLF001
        return False
    if workflow._runner.state.export_state().keys() - WORKFLOW_KEYS:  # noqa: SLF001
        return False
    return all(map(_has_no_attributes, workflow.executors.values()))


def _has_no_attributes(executor: Executor) -> bool:
    return type(executor) is FunctionExecutor or vars(executor).keys() <= EXECUTOR_ATTRIBUTES


def install_patches() -> None:
    """Claim the session or the workflow of each run, only within a turn. Idempotent."""
    patch(RawAgent, "run", _claiming_session)
    patch(WorkflowAgent, "run", _claiming_session)
    patch(Workflow, "run", _claiming_workflow)


def _claiming_session(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run(*arguments: Any, **options: Any) -> Any:
        claim_session(options.get("session"))
        return original(*arguments, **options)

    return run


def _claiming_workflow(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run(self: Workflow, *arguments: Any, **options: Any) -> Any:
        if _conversations_turn() is not None:
            _claim_workflow(self)
        return original(self, *arguments, **options)

    return run
