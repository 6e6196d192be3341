"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.calls.streaming import Stream, send_part

__all__ = ["Stream", "send_part"]
