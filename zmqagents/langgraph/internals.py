"""The private names of LangGraph that the adapter needs. A release that lacks one fails here, at import."""

from __future__ import annotations

from langgraph._internal import _constants
from langgraph.pregel import Pregel

from zmqagents.conversations.private_names import require_names

require_names(
    "langgraph",
    {
        _constants: "CONFIG_KEY_CHECKPOINTER CONFIG_KEY_CHECKPOINT_MAP CONFIG_KEY_DURABILITY CONFIG_KEY_RESUMING"
        " CONFIG_KEY_RUNTIME CONFIG_KEY_SEND CONFIG_KEY_STREAM"
        " ERROR ERROR_SOURCE_NODE INTERRUPT NULL_TASK_ID RESUME RETURN TASKS",
        Pregel: "_apply_checkpointer_allowlist",
    },
)

# Keys of a config's "configurable".
CHECKPOINT_MAP = _constants.CONFIG_KEY_CHECKPOINT_MAP  # the ids of the enclosing graphs' checkpoints
CHECKPOINTER = _constants.CONFIG_KEY_CHECKPOINTER
DURABILITY = _constants.CONFIG_KEY_DURABILITY
RESUMING = _constants.CONFIG_KEY_RESUMING  # makes a subgraph that has a checkpoint ignore its input
RUNTIME = _constants.CONFIG_KEY_RUNTIME
SEND = _constants.CONFIG_KEY_SEND  # the function that takes a task's writes
STREAM = _constants.CONFIG_KEY_STREAM  # makes a graph use the stream writer of the runtime that it was given

# Channels of a task's writes.
ERROR = _constants.ERROR
HANDLED_ERROR = _constants.ERROR_SOURCE_NODE  # accompanies an error that goes to the node's error handler
INTERRUPT = _constants.INTERRUPT
RESUME = _constants.RESUME
RETURN = _constants.RETURN
TASKS = _constants.TASKS  # for Sends

NO_TASK = _constants.NULL_TASK_ID  # its pending writes are applied when their checkpoint is loaded

with_state_types = Pregel._apply_checkpointer_allowlist  # noqa: SLF001
"""Takes a graph and a checkpointer, and lets a strict serializer load the types in the graph's schemas."""
