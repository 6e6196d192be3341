"""Reads the progress log of release 0.4.0."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from zmqagents.conversations import ToolCall, ToolResult
from zmqagents.langgraph.tasks import digest_of_tool
from zmqagents.langgraph_log.entries import Entry
from zmqagents.runtime.api.current_job import warn_of_tool_change

FIRST_ENTRY = {"has_call_tasks": True}
"""The entry with which every later release begins a log."""


def has_call_tasks(log: Sequence[Entry]) -> bool:
    """Return whether each call of a ``ToolNode`` is a task of its own. A retry must use the same tasks."""
    return not log or "has_call_tasks" in log[0]


def context_changes(entry: Entry) -> Entry:
    """Return a finished task's changes of the context. If the entry only says why it lacks them, warn of that."""
    logged: Entry = entry["context"]
    if "lost" not in logged:
        return logged
    warn_of_tool_change(
        "tool-change-lost", f"a graph resumes without what {entry['task']!r} did to its context: {logged['lost']}"
    )
    return {"changes": [], "or_by": []}


def tools_without_memos(finished: Mapping[str, Mapping[str, tuple[ToolCall, ToolResult]]]) -> Iterator[tuple[str, str]]:
    """Yield the scope and digest that a memo would have for each finished call. Only its parts may be logged."""
    for task, by_id in finished.items():
        for call, _ in by_id.values():
            yield task, digest_of_tool(call.name, call.arguments)
