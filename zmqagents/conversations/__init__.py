"""Conversations with agents of any framework: persisted, atomic, and continued by any process.

In the process that runs the agent::

    await host(runtime, agent_or_factory, name="support", per_cluster=8)

In any other, which needs no framework::

    response = await Conversation(runtime, "support", "ann").send("Hello")
"""

from zmqagents.conversations.adapter import Adapter, Resource, TurnResult
from zmqagents.conversations.client.conversation import Conversation, SubmittedTurn
from zmqagents.conversations.context import OpenStep, TurnContext, ask, current_context
from zmqagents.conversations.hosting.registration import host
from zmqagents.conversations.messages import (
    CustomEvent,
    Decision,
    File,
    HistoryEntry,
    InputRequest,
    ReasoningDelta,
    TextDelta,
    ToolCall,
    ToolResult,
    TurnEnded,
    TurnInput,
    TurnMessage,
    TurnResponse,
    Usage,
)
from zmqagents.conversations.turn import Turn, current_turn
from zmqagents.errors import (
    InputRequiredError,
    InvalidAnswerError,
    ReplaceRefusedError,
    SharedStateError,
    UnsupportedError,
)

__all__ = [
    "Adapter",
    "Conversation",
    "CustomEvent",
    "Decision",
    "File",
    "HistoryEntry",
    "InputRequest",
    "InputRequiredError",
    "InvalidAnswerError",
    "OpenStep",
    "ReasoningDelta",
    "ReplaceRefusedError",
    "Resource",
    "SharedStateError",
    "SubmittedTurn",
    "TextDelta",
    "ToolCall",
    "ToolResult",
    "Turn",
    "TurnContext",
    "TurnEnded",
    "TurnInput",
    "TurnMessage",
    "TurnResponse",
    "TurnResult",
    "UnsupportedError",
    "Usage",
    "ask",
    "current_context",
    "current_turn",
    "host",
]
