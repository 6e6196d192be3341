"""The documents that describe an inspected agent, job or store."""

from zmqagents.runtime.inspection.reports import (
    Disclosure,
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
    "Disclosure",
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
