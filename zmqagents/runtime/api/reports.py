"""The documents that describe an inspected agent, job or store."""

from zmqagents.runtime.inspection.reports import (
    HandlerReport,
    Inspection,
    InspectRequest,
    JobDetails,
    ListRequest,
    LiveReport,
    MessageSummary,
    Repeats,
    RequestSummary,
    StoredReport,
    TimelineEntry,
    TokenUsage,
)

__all__ = [
    "HandlerReport",
    "InspectRequest",
    "Inspection",
    "JobDetails",
    "ListRequest",
    "LiveReport",
    "MessageSummary",
    "Repeats",
    "RequestSummary",
    "StoredReport",
    "TimelineEntry",
    "TokenUsage",
]
