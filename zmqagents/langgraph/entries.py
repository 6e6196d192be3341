"""The entries of a turn's log, and which of them a retry uses.

| kind | its mark | other members |
|---|---|---|
| a checkpoint | ``last_step`` | ``place``, ``record``, and the ids of the ``enclosing`` graphs' checkpoints |
| a finished task | ``task_id`` | the same; ``memories``, ``untracked``; if it had callbacks, ``task``, ``parts``, ... |
| a finished tool in a running task | ``tool`` | ``task`` |
| a memo of a running task | ``memo`` | for a finished call of a ``ToolNode``, ``task``, ``parts``, ... |
| the start of a turn whose ``ToolNode`` calls are tasks | ``has_call_tasks`` | |
| tasks that must run again | ``void`` | |
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, TypeAlias

from langchain_core.exceptions import OutputParserException
from pydantic import ValidationError

Entry: TypeAlias = Mapping[str, Any]

_PARSE_ERRORS = (json.JSONDecodeError, OutputParserException, ValidationError)


def in_force(log: Sequence[Entry], state: Mapping[str, Any]) -> list[Entry]:
    """Return the entries of a turn's progress log that a retry should apply to the conversation's ``state``.

    This omits tasks that were marked to run again, tasks whose checkpoints are in neither the log nor the state, and
    checkpoints that no finished task needs.
    """
    entries: list[Entry] = []
    for entry in log:
        if "void" in entry:
            entries = [earlier for earlier in entries if earlier.get("task_id") not in entry["void"]]
        else:
            entries.append(entry)
    checkpoints = {entry["record"]["id"]: entry for entry in entries if "last_step" in entry}
    known = {*checkpoints, *(record["id"] for records in state.get("checkpoints", {}).values() for record in records)}
    entries = [entry for entry in entries if "task_id" not in entry or known.issuperset(_needs_of(entry))]

    # Resuming passes a breakpoint, so a retry must not resume from a checkpoint from which no task has finished.
    needed: set[str] = set()
    unvisited = [checkpoint_id for entry in entries if "task_id" in entry for checkpoint_id in _needs_of(entry)]
    while unvisited:
        checkpoint_id = unvisited.pop()
        if checkpoint_id in checkpoints and checkpoint_id not in needed:
            needed.add(checkpoint_id)
            unvisited += _needs_of(checkpoints[checkpoint_id])
    return [entry for entry in entries if "last_step" not in entry or entry["record"]["id"] in needed]


def _needs_of(entry: Entry) -> list[str]:
    """Return the ids of the checkpoints that a log entry depends on."""
    own = entry["record"]["id"] if "task_id" in entry else entry["record"]["parent"]
    return [own, *entry["enclosing"].values(), *entry.get("memories", ())]


def _only_delegates(caller: Entry, inner: Entry) -> bool:
    """Return whether the task ``caller`` has run the task ``inner``, and called no model or tool itself."""
    return not caller["calls"] and inner["outer"] == caller["task"]


def invalid_answers(entries: Sequence[Entry], turn_id: str, error: Exception) -> list[Entry]:
    """Return the log entries of the tasks whose model output has caused ``error``, so that a retry can rerun them.

    Rerunning a task may repeat side effects, so the result is empty unless ``error`` is a parsing error or quotes the
    output. Only the last superstep of turn ``turn_id`` is considered. Call this only if the task that raised called no
    model or tool itself.
    """
    finished = [entry for entry in reversed(entries) if "task_id" in entry]
    # A person has already seen the output of earlier turns, so it must not be generated again.
    finished = list(takewhile(lambda entry: entry.get("turn") == turn_id, finished))
    callers: list[Entry] = []  # they have only passed on the answer of the graph or task that they called
    while len(finished) > 1 and _only_delegates(finished[0], finished[1]):
        callers.append(finished.pop(0))

    def is_last_answer(entry: Entry) -> bool:
        return entry["calls"] == ["model"] and entry["record"]["id"] == finished[0]["record"]["id"]

    answers = list(takewhile(is_last_answer, finished))
    texts = [part["part"].get("text", "").strip() for entry in answers for part in entry["parts"]]
    is_quoted = isinstance(error, ValueError | KeyError) and any(text and text in str(error) for text in texts)
    is_evident = is_quoted or isinstance(error, _PARSE_ERRORS) or isinstance(error.__cause__, _PARSE_ERRORS)
    return [*callers, *answers] if answers and is_evident else []
