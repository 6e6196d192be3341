"""The documents that describe an inspected agent, job or store."""

from zmqagents.runtime.inspection.reports import (
    NOT_RETRIED,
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
    "NOT_RETRIED",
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
