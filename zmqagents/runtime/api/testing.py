"""What the pytest plugin needs to skip time and to see where a handler waits."""

from zmqagents.runtime.durable.introspection import suspended_frames
from zmqagents.runtime.durable.service import DurableService
from zmqagents.runtime.durable.time_skipping import POLL_S, TimeSkipper
from zmqagents.runtime.inspection.contents import describe_writes, read_contents

__all__ = ["POLL_S", "DurableService", "TimeSkipper", "describe_writes", "read_contents", "suspended_frames"]
