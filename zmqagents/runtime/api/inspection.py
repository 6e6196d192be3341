"""Reads agents and jobs for display, through a host or directly from a store."""

from zmqagents.runtime.inspection import listing
from zmqagents.runtime.inspection.inspector import INSPECT
from zmqagents.runtime.inspection.stored import details_of, expanded, readable, request_summary_of, summary_of
from zmqagents.runtime.inspection.timeline import nest_in_recorded

__all__ = [
    "INSPECT",
    "details_of",
    "expanded",
    "listing",
    "nest_in_recorded",
    "readable",
    "request_summary_of",
    "summary_of",
]
