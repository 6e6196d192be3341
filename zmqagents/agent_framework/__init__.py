"""Agents of Microsoft Agent Framework that run in one process and serve others.

In the process that runs the agent::

    await host(runtime, Agent(client, "You write poems.", name="writer"), per_cluster=8)

In any other, wherever the framework takes an agent::

    workflow = SequentialBuilder(participants=[RemoteAgent(runtime, "writer"), critic]).build()

A *session* belongs to the caller, as with a local agent. A named *conversation* is persisted by the hosts instead, so
any process can continue it, and its turns can run as jobs.
"""

import importlib

from zmqagents._extras import importing_extra

with importing_extra("agent-framework"):
    importlib.import_module("agent_framework")

# The names that __all__ omits could be imported from here in release 0.1.0.
from zmqagents.agent_framework.agents import MAX_SESSIONS, FrameworkAgent, host  # noqa: F401
from zmqagents.agent_framework.remote import SLOTS, RemoteAgent  # noqa: F401
from zmqagents.agent_framework.streams import Asked, Inputs, Stream, StreamedAgent, as_stream  # noqa: F401
from zmqagents.agent_framework.wire import (  # noqa: F401
    FrameworkAnswer,
    FrameworkSession,
    FrameworkTurn,
    FrameworkUpdate,
    agent_type,
)
from zmqagents.conversations.client.handles import TurnJob
from zmqagents.conversations.context import ask
from zmqagents.conversations.turn import Turn, current_turn

__all__ = ["RemoteAgent", "Turn", "TurnJob", "ask", "current_turn", "host"]
