"""The module in the stored name of ``AgentNotFound``, where pickle looks for it."""

from zmqagents.runtime.serialization.exceptions import AgentNotFound

__all__ = ["AgentNotFound"]
