"""zmqagents, with calls that a C# DurableAgent answers, and whose states a sidecar commits."""

from __future__ import annotations

from .base import Adapter
from .dotnet_sides import DotnetServer, Sidecar
from .kept_agents import KeepingCaller

ADAPTER = Adapter(KeepingCaller, DotnetServer, Sidecar)
