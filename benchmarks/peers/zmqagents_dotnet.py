"""zmqagents, with calls that are answered by a C# program."""

from __future__ import annotations

from .base import Adapter
from .dotnet_sides import DotnetServer
from .zmqagents_runtime import ZmqCaller

ADAPTER = Adapter(ZmqCaller, DotnetServer)
