"""The runtime as a caller sees it, with ``internals_of`` for what its public methods lack."""

from zmqagents.runtime import validation
from zmqagents.runtime.calls.agent_operations import MessageSchemas, Schema, TypeSchemas
from zmqagents.runtime.calls.streaming import Stream
from zmqagents.runtime.cluster.process import this_process
from zmqagents.runtime.context import call_timeout, failing_promptly
from zmqagents.runtime.durable.reminders import Reminder
from zmqagents.runtime.events.dead_letters import DeadLetter
from zmqagents.runtime.operations.requests import UNREACHABLE
from zmqagents.runtime.runtime import ZmqAgentRuntime, create_distributed_runtime, internals_of

__all__ = [
    "UNREACHABLE",
    "DeadLetter",
    "MessageSchemas",
    "Reminder",
    "Schema",
    "Stream",
    "TypeSchemas",
    "ZmqAgentRuntime",
    "call_timeout",
    "create_distributed_runtime",
    "failing_promptly",
    "internals_of",
    "this_process",
    "validation",
]
