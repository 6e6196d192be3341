"""The import path of these names in release 0.1.0."""

from zmqagents.runtime.telemetry.stats import BOUNDS_S, Asked, Figures, Held, Lag, Peers, Row, Run, Runs, Waiting

__all__ = ["BOUNDS_S", "Asked", "Figures", "Held", "Lag", "Peers", "Row", "Run", "Runs", "Waiting"]
