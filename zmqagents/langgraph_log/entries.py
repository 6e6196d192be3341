"""Decides which entries of a turn's progress log a retry should use.

The progress log stores the work that a graph has finished during the turn. Each entry is a dictionary. The presence of
one of these keys identifies the entry's kind:

- ``last_step``: a checkpoint. The entry also has ``place`` (thread id and namespace), ``record`` (the serialized data)
  and ``enclosing`` (the checkpoint ids of the parent graphs).
- ``task_id``: the writes of a finished task. The entry has the same three keys, plus ``memories`` (the checkpoint ids
  of subgraphs with ``checkpointer=True``) and ``untracked`` (values for ``UntrackedValue`` channels). If LangChain's
  callbacks reported the task, it also has details such as ``task`` (the name) and ``parts`` (the streamed output).
- ``tool``: a tool call that has finished within a running task. ``task`` is that task's name.
- ``memo``: an action of a running task, such as a subgraph call. For a finished ``ToolNode`` call, the entry also has
  details such as ``task`` and ``parts``.
- ``has_call_tasks``: the first entry of a turn in which each ``ToolNode`` call is recorded as a separate task.
- ``void``: the ids of finished tasks whose results are discarded, so that a retry runs those tasks again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Any, TypeAlias

Entry: TypeAlias = Mapping[str, Any]

Stored: TypeAlias = str | list[Any]
"""The JSON form of a serialized value: either ``"<format>:<base64>"`` or ``[format, piece, piece, ...]``.

The pieces are concatenated to get the bytes. Each piece is either Base64 text or a reference ``[key, offset]``, which
stands for ``content[offset:]`` of the blob with that key. In a log that is marked as having differences, a reference
may also be ``[key, [start, stop]]``, for ``content[start:stop]``.
"""


def pieces_of(stored: Stored) -> list[Any]:
    """Return a serialized value's format, followed by its pieces."""
    return stored.rsplit(":", 1) if isinstance(stored, str) else list(stored)


def in_force(log: Sequence[Entry], state: Mapping[str, Any]) -> list[Entry]:
    """Return the entries of a turn's progress log that are still valid for a retry.

    ``state`` is the conversation's stored state. These entries are left out:

    - A graph task's result, if a later entry has discarded that result.
    - A graph task's result, if the task depends on a checkpoint that is missing from both ``log`` and ``state``.
    - A checkpoint, if no finished task depends on that checkpoint.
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


def count_paused(entries: Sequence[Entry], turn_id: str) -> int:
    """Return how many of the first entries belong to earlier turns, which have ended in ``ask``."""
    return max((count for count, entry in enumerate(entries, 1) if entry.get("turn", turn_id) != turn_id), default=0)


def _needs_of(entry: Entry) -> list[str]:
    """Return the ids of the checkpoints that a retry needs in order to apply this entry."""
    own = entry["record"]["id"] if "task_id" in entry else entry["record"]["parent"]
    return [own, *entry["enclosing"].values(), *entry.get("memories", ())]


def _only_delegates(caller: Entry, inner: Entry) -> bool:
    """Return whether the task ``caller`` is the parent of ``inner``, and made no model or tool call itself."""
    return not caller["calls"] and inner["outer"] == caller["task"]


def invalid_answers(
    entries: Sequence[Entry], turn_id: str, error: Exception, parse_errors: tuple[type[Exception], ...]
) -> list[Entry]:
    """Return the entries of the tasks whose model output appears to have caused ``error``, for a retry to rerun.

    Only the turn's last finished tasks count, and only if ``error`` is one of ``parse_errors`` or quotes the output.
    Don't call this if the failed task made a model or tool call of its own, which may be the real cause.
    """
    finished = [entry for entry in reversed(entries) if "task_id" in entry]
    # A person has already seen the output of earlier turns, so it must not be generated again.
    finished = list(takewhile(lambda entry: entry.get("turn") == turn_id, finished))
    callers: list[Entry] = []  # they have only passed on the answer of the graph or task that they called
    while len(finished) > 1 and _only_delegates(finished[0], finished[1]):
        callers.append(finished.pop(0))

    def is_last_answer(entry: Entry) -> bool:
        return bool(entry["calls"] == ["model"] and entry["record"]["id"] == finished[0]["record"]["id"])

    answers = list(takewhile(is_last_answer, finished))
    texts = [part["part"].get("text", "").strip() for entry in answers for part in entry["parts"]]
    is_quoted = isinstance(error, ValueError | KeyError) and any(text and text in str(error) for text in texts)
    # A rerun may repeat side effects, so there must be evidence that the model's output is at fault.
    is_evident = is_quoted or isinstance(error, parse_errors) or isinstance(error.__cause__, parse_errors)
    return [*callers, *answers] if answers and is_evident else []
