"""What a hosted agent needs to run on the runtime: class decorators, and its running handler."""

from zmqagents.runtime.activations.catalog import Evictable
from zmqagents.runtime.activations.interleaving import Stepwise
from zmqagents.runtime.activations.persistence import Migrate, persistent, state_version_of
from zmqagents.runtime.activations.placement import idempotent, placement
from zmqagents.runtime.autogen_compat import argument_of, patch
from zmqagents.runtime.calls.agent_operations import streams
from zmqagents.runtime.calls.streaming import send_part
from zmqagents.runtime.context import RunningHandler, running_handler
from zmqagents.runtime.limits.concurrency import concurrency, interleave, share_slots

__all__ = [
    "Evictable",
    "Migrate",
    "RunningHandler",
    "Stepwise",
    "argument_of",
    "concurrency",
    "idempotent",
    "interleave",
    "patch",
    "persistent",
    "placement",
    "running_handler",
    "send_part",
    "share_slots",
    "state_version_of",
    "streams",
]
