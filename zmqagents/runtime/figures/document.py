"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.telemetry.stats import BOUNDS_S, Figures, Held, Lag, Peers, Run, Runs, Waiting
from zmqagents.runtime.telemetry.stats import StatsRequest as Asked
from zmqagents.runtime.telemetry.stats import StatsRow as Row

__all__ = ["BOUNDS_S", "Asked", "Figures", "Held", "Lag", "Peers", "Row", "Run", "Runs", "Waiting"]
