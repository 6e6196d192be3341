"""What an exception says about the store, peer or agent type that was unavailable."""

from zmqagents.runtime.durable.hosts.absent_types import unavailable_in
from zmqagents.runtime.serialization.exceptions import LOST_PEER, UNAVAILABLE

__all__ = ["LOST_PEER", "UNAVAILABLE", "unavailable_in"]
