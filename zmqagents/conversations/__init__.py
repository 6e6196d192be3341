"""Conversations with agents of any framework: persisted, atomic, and continued by any process.

In the process that runs the agent::

    await host(runtime, agent_or_factory, name="support", per_cluster=8)

In any other, which needs no framework::

    response = await Conversation(runtime, "support", "ann").send("Hello")

A terminal can take a turn too. This prints the response's text, without any requests::

    zmqagents call support/ann '"Hello"' --message-type str

**Agents from a factory.** A conversation keeps its agent through approvals, failed turns and ``replaces``. Other state
of that agent, such as a list in a closure, is neither rolled back nor persisted. A replayed step doesn't change that
state twice, but code that runs again does: a tool that was cut off, the lines before an ``ask``, and hooks outside
steps. If the host sees a hook repeat a change, the turn gets a warning.

The host calls the factory again, and logs one warning, in these cases:

- After a restart or ``idle_s``. This is logged only if the host has found such state.
- If an aborted turn ignores its cancellation, or the framework can't roll back.
- After it has unloaded the conversation to save memory.

**Unloading.** With a store, the host keeps the most recently used idle conversations in memory: at most 256, within the
setting ``max_idle_bytes``, or all with ``idle_s=math.inf``. It also keeps paused agents, and those with mutable state
such as a ``ListMemory`` or an MCP session, which the log names. A path or a string doesn't count as such state.
So derive the name of a working folder from ``current_turn().conversation``.

Unloading closes what the factory created, such as MCP clients and code executors. Shared objects stay open: those that
the factory returned for two conversations, AgentChat's pooled executors and workbenches, and everything in an agent
that is hosted without a factory.

**Size.** A conversation's state may have ``max_message_bytes``, and a turn's CPU time grows with it. Pydantic AI and
LangGraph serialize only new and changed messages. However, LangGraph rewrites all messages after an edited or removed
one, and a custom serializer gets the whole list.
"""

from zmqagents.conversations import hashed_classes  # noqa: F401 - it registers them
from zmqagents.conversations.adapter import Adapter, Resource, TurnResult
from zmqagents.conversations.client.conversation import Conversation, SubmittedTurn
from zmqagents.conversations.client.labels import Labels
from zmqagents.conversations.context import OpenStep, TurnContext, ask, current_context
from zmqagents.conversations.functions.adapter import FunctionAdapter
from zmqagents.conversations.functions.calls import recorded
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
    "FunctionAdapter",
    "HistoryEntry",
    "InputRequest",
    "InputRequiredError",
    "InvalidAnswerError",
    "Labels",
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
    "recorded",
]
