"""Searches an agent of Agent Framework for the agents, workflows and tools inside it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from agent_framework import AgentExecutor, BaseAgent, Workflow, WorkflowAgent

from zmqagents.conversations.objects import referenced_by

_DEPTH = 2  # a Magentic orchestrator has a manager, which has an agent


def tools_of(agent: object) -> list[Any]:
    """Those that it was created with, including the clients of MCP servers."""
    return [*(getattr(agent, "default_options", {}).get("tools") or ()), *getattr(agent, "mcp_tools", ())]


def agents_in_tool(tool: Any) -> Iterator[BaseAgent]:
    """The agents that its function refers to."""
    return (one for one in referenced_by(getattr(tool, "func", tool)) if isinstance(one, BaseAgent))


def agents_in(agent: object) -> list[Any]:
    """The agent, and all that it reaches through its tools and workflows."""
    agents = {id(agent): agent}
    pending = [agent]
    while pending:
        one = pending.pop(0)
        inner = [other for tool in tools_of(one) for other in agents_in_tool(tool)]
        if isinstance(one, WorkflowAgent):
            inner += _agents_of(one.workflow)
        pending += (other for other in inner if id(other) not in agents)
        agents.update((id(other), other) for other in inner)
    return list(agents.values())


def _agents_of(value: object, depth: int = 0) -> Iterator[BaseAgent]:
    if isinstance(value, BaseAgent):
        yield value
    elif isinstance(value, Workflow):
        for executor in value.executors.values():
            yield from _agents_of(executor, _DEPTH)
    elif depth:
        for inner in getattr(value, "__dict__", {}).values():
            yield from _agents_of(inner, depth - 1)


def workflows_with_history(agent: object) -> list[WorkflowAgent]:
    """The workflows of agents in an agent and its tools. They remember earlier runs, whatever the session."""
    return [
        one
        for one in agents_in(agent)
        if isinstance(one, WorkflowAgent)
        and any(isinstance(executor, AgentExecutor) for executor in one.workflow.executors.values())
    ]
