"""Reads agents and jobs for display, through a host or directly from a store."""

from zmqagents.runtime.inspection import listing
from zmqagents.runtime.inspection.stored import details_of, expanded_job, list_requests, summary_of
from zmqagents.runtime.inspection.timeline import nest_in_recorded

__all__ = ["details_of", "expanded_job", "list_requests", "listing", "nest_in_recorded", "summary_of"]
