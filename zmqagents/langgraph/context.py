"""Logs what tasks change in ``runtime.context``, which no checkpoint holds, and changes it again in a retry."""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Iterable
from typing import Any

from langchain_core.runnables import Runnable
from pydantic import BaseModel

from zmqagents.conversations.replay.deps import DepsWatcher
from zmqagents.conversations.replay.values import add_services
from zmqagents.langgraph.entries import Entry
from zmqagents.langgraph.tasks import Graph, Task
from zmqagents.runtime.durable.jobs.steps import warn_of_tool_change

add_services(Runnable)


def context_for(graph: Graph, given: Any) -> Any:
    """The object that the graph's tasks get. LangGraph would convert a dictionary out of sight."""
    schema = graph.context_schema
    is_record = isinstance(schema, type) and (issubclass(schema, BaseModel) or dataclasses.is_dataclass(schema))
    return schema(**given) if schema is not None and is_record and isinstance(given, dict) else given


class ContextLog:
    """For one attempt. Tasks start and end in any thread."""

    def __init__(self, context: Any) -> None:
        self._watcher = DepsWatcher({"context": context})
        self._lock = threading.Lock()
        self._running: set[Task] = set()
        self._suspects: set[Task] = set()
        """The tasks that have run since the changes were last taken."""

    def task_started(self, task: Task) -> None:
        """Its first try is about to run."""
        with self._lock:
            if not self._running:
                self._suspects.clear()
            self._running.add(task)
            self._suspects.add(task)
            self._watcher.begin()

    def task_ended(self, task: Task, *, is_logged: bool) -> dict[str, Any]:
        """The members for its entry."""
        with self._lock:
            try:
                return self._take_changes(task) if is_logged else {}
            finally:
                self._running.discard(task)
                self._watcher.end()

    def _take_changes(self, task: Task) -> dict[str, Any]:
        others = sorted(one.name for one in self._suspects - {task})
        self._suspects = self._running - {task}
        try:
            changes = self._watcher.take_changes()
        except TypeError as error:
            return {"context": {"lost": str(error)}}
        return {"context": {"changes": changes, "or_by": others}} if changes else {}

    def replay(self, entries: Iterable[Entry]) -> None:
        """Make the changes of the finished tasks. LangGraph can't run one of them again without all later ones."""
        finished = [entry for entry in entries if "task_id" in entry and "task" in entry]
        names = {entry["task"] for entry in finished}
        for entry in (one for one in finished if "context" in one):
            logged = entry["context"]
            if "lost" in logged:
                warn_of_tool_change(
                    f"a graph resumes without what {entry['task']!r} did to its context: {logged['lost']}"
                )
                continue
            self._watcher.apply([{**change, "is_uncertain": False} for change in logged["changes"]])
            if unfinished := [name for name in logged["or_by"] if name not in names]:
                paths = ", ".join(".".join(change["path"]) for change in logged["changes"])
                warn_of_tool_change(
                    f"{unfinished[0]!r} runs again, and may change {paths} twice: move that into the state"
                )
