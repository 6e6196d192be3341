"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.serialization.exceptions import AgentNotFound

__all__ = ["AgentNotFound"]
