"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.telemetry.stats import BOUNDS_S, Asked, Held, Lag, Peers, Row, Run, Runs, Waiting
from zmqagents.runtime.telemetry.stats import Stats as Figures

__all__ = ["BOUNDS_S", "Asked", "Figures", "Held", "Lag", "Peers", "Row", "Run", "Runs", "Waiting"]
