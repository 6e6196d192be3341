"""zmqagents, with calls that a C# program makes to Python agents."""

from __future__ import annotations

from .base import Adapter
from .dotnet_sides import DotnetCaller
from .kept_agents import KeepingServer

ADAPTER = Adapter(DotnetCaller, KeepingServer)
