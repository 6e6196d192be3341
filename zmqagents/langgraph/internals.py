"""The private names of LangGraph that the adapter needs. A release that lacks one fails here, at import."""

from __future__ import annotations

from langgraph import types
from langgraph._internal import _constants, _runnable, _scratchpad
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel, _loop

from zmqagents.conversations.private_names import require_names

require_names(
    "langgraph",
    {
        _constants: "CONFIG_KEY_CHECKPOINTER CONFIG_KEY_CHECKPOINT_MAP CONFIG_KEY_DURABILITY CONFIG_KEY_RESUMING"
        " CONFIG_KEY_CHECKPOINT_NS CONFIG_KEY_RUNTIME CONFIG_KEY_SCRATCHPAD CONFIG_KEY_SEND CONFIG_KEY_STREAM"
        " ERROR ERROR_SOURCE_NODE INTERRUPT NULL_TASK_ID RESUME RETURN TASKS",
        _loop.PregelLoop: "accept_push",
        _loop.PregelLoop.__init__: "config manager nodes",
        _runnable: "RunnableCallable",
        _scratchpad.PregelScratchpad.__init__: "interrupt_counter resume subgraph_counter",
        Pregel: "_apply_checkpointer_allowlist",
        ToolNode: "_arun_one _execute_tool_async _execute_tool_sync _parse_input _run_one",
        types: "_interrupt_id",
        types.interrupt: "value",
    },
)
if "get_config" not in types.interrupt.__code__.co_varnames:  # else no answer would be bound to its question
    raise ImportError("zmqagents can't host graphs of this LangGraph: upgrade zmqagents, or install an earlier one")

PregelLoop = _loop.PregelLoop  # one run of a graph
RunnableCallable = _runnable.RunnableCallable  # the function of a node
interrupt_id = types._interrupt_id  # noqa: SLF001 - takes a task's namespace, and the count of its answers

# Keys of a config's "configurable".
CHECKPOINT_MAP = _constants.CONFIG_KEY_CHECKPOINT_MAP  # the ids of the enclosing graphs' checkpoints
CHECKPOINTER = _constants.CONFIG_KEY_CHECKPOINTER
DURABILITY = _constants.CONFIG_KEY_DURABILITY
NAMESPACE = _constants.CONFIG_KEY_CHECKPOINT_NS
RESUMING = _constants.CONFIG_KEY_RESUMING  # makes a subgraph that has a checkpoint ignore its input
RUNTIME = _constants.CONFIG_KEY_RUNTIME
SCRATCHPAD = _constants.CONFIG_KEY_SCRATCHPAD  # a task's answers and counters
SEND = _constants.CONFIG_KEY_SEND  # the function that takes a task's writes
STREAM = _constants.CONFIG_KEY_STREAM  # makes a graph use the stream writer of the runtime that it was given

# Channels of a task's writes.
ERROR = _constants.ERROR
HANDLED_ERROR = _constants.ERROR_SOURCE_NODE  # accompanies an error that goes to the node's error handler
INTERRUPT = _constants.INTERRUPT
RESUME = _constants.RESUME
RETURN = _constants.RETURN
TASKS = _constants.TASKS  # for Sends

ERROR_HANDLER = "node_error_handler"  # in the path of its task
NO_TASK = _constants.NULL_TASK_ID  # its pending writes are applied when their checkpoint is loaded

with_state_types = Pregel._apply_checkpointer_allowlist  # noqa: SLF001
"""Takes a graph and a checkpointer, and lets a strict serializer load the types in the graph's schemas."""
