"""AgentChat agents and teams that run in one process and serve others.

In the process that runs the agent::

    await host(runtime, lambda: AssistantAgent("writer", model_client), per_cluster=8)

In any other, by itself or as a participant of a team::

    team = RoundRobinGroupChat([await RemoteAgent(runtime, "writer"), critic], max_turns=4)

Each *conversation* is one Core agent in a hosting process. Its history stays there; a turn carries only what is new.
"""

import importlib

from zmqagents._extras import importing_extra

with importing_extra("agentchat"):
    importlib.import_module("autogen_agentchat.agents")

# The names that __all__ omits could be imported from here in release 0.1.0.
from zmqagents.agentchat.chat import Chat, host  # noqa: F401
from zmqagents.agentchat.compat import Participant, control  # noqa: F401
from zmqagents.agentchat.remote import RemoteAgent
from zmqagents.agentchat.seat import Seat  # noqa: F401
from zmqagents.agentchat.wire import ChatControl, ChatTurn, ChatTurnAnswer, ChatTurnPart, Written  # noqa: F401
from zmqagents.conversations.client.handles import TurnJob
from zmqagents.conversations.context import ask
from zmqagents.conversations.turn import Turn, current_turn

__all__ = ["RemoteAgent", "Turn", "TurnJob", "ask", "current_turn", "host"]
