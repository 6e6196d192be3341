"""Memos: records of what an unfinished task has already done, for when LangGraph runs it again from its start.

LangGraph matches a task's answers, subgraphs and ``@task`` calls by their order, which concurrent code doesn't repeat.
Memos say what each of them was for. They are logged for a retry, and are part of the state while the graph waits.

| kind | one memo for each |
|---|---|
| ``questions`` | call of ``interrupt``: an ``Occurrence`` with its ``id``, and later its ``answer`` |
| ``subgraphs`` | call of a graph: an ``Occurrence`` with its ``number`` |
| ``tasks`` | call of a ``@task``, with its ``index`` |
| ``calls`` | finished call of a ``ToolNode``, with its output |
| ``tools`` | finished tool, to notice if it is repeated |
| ``refusals`` | decision on a tool call that was rejected; these belong to no task |
"""

from __future__ import annotations

import copy
import dataclasses
import re
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeAlias

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

from zmqagents.conversations.turn import digest_of
from zmqagents.langgraph.timestamps import have_aged, split_times

Kind: TypeAlias = Literal["questions", "subgraphs", "tasks", "calls", "tools", "refusals"]
Memo: TypeAlias = dict[str, Any]
Occurrence: TypeAlias = Memo
"""A record of one ``interrupt`` or subgraph call, by which the task's next run recognizes the same call."""

REMEDY = "compute what varies in an earlier node or in a @task"

ROUNDING_S = 1.0  # the tolerance for a timestamp in whole seconds
# The tolerance for a timestamp from another machine's clock. It applies only if the position in the task matches too.
DRIFT_S = 120.0

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


class Memos:
    """The records of what unfinished tasks have already done, by task name and kind. Any thread may use them."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._by_task: dict[str, dict[str, list[Memo]]] = {}

    def of(self, task: str, kind: Kind) -> list[Memo]:
        """Return the records of one kind of action that the named task has taken. The caller may append to the list."""
        with self.lock:
            return self._by_task.setdefault(task, {}).setdefault(kind, [])

    def lists(self, kind: Kind) -> list[list[Memo]]:
        """Return the records of one kind of action, such as asking a question, as one list for each unfinished task."""
        with self.lock:
            return [memos[kind] for memos in self._by_task.values() if kind in memos]

    def forget(self, task: str) -> None:
        """Delete the records of what a task and its nested tasks have done, once the task has finished."""
        with self.lock:
            for name in [name for name in self._by_task if name == task or name.startswith(f"{task}/")]:
                del self._by_task[name]

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Load the records of unfinished tasks' progress from their JSON form."""
        self._by_task.update(copy.deepcopy(stored))

    def stored(self) -> dict[str, Any]:
        """Return a copy of the records of all unfinished tasks' progress, as JSON data."""
        with self.lock:
            return copy.deepcopy({name: memos for name, memos in self._by_task.items() if any(memos.values())})


def occurrence_of(value: Any, *, scope: str, position: int, is_alone: bool, since_s: float) -> Occurrence:
    """Return a memo by which a later run of the task can recognize an ``interrupt`` value or a subgraph's input.

    Args:
        value: The question or input. Only its digests and timestamps are retained.
        scope: The name of the task, or of the call of a ``ToolNode`` within it.
        position: The number of earlier calls of the same kind in that scope.
        is_alone: Whether it is on the scope's main path, rather than in one of several concurrent branches.
        since_s: The Unix time at which the attempt began.
    """
    text = text_of(value)
    timeless, times = split_times(text, since_s)
    digests = {"digest": digest_of(text), "timeless": digest_of(timeless), "times": times}
    return {**digests, "scope": scope, "position": position, "is_alone": is_alone}


def counterpart_of(new: Occurrence, unused: Sequence[Occurrence]) -> Occurrence | None:
    """Return the ``interrupt`` or subgraph call from a task's earlier run that has the same value as ``new``, or None.

    ``unused`` has the earlier calls that are not yet matched. Values also match if they differ only in timestamps that
    have advanced with the clock, or else such a graph would never finish. The caller has to warn of that kind of match.

    *Rejected:* tolerating other differences. An approval of one price must not apply to another.
    """
    candidates = [one for one in unused if one["scope"] in (new["scope"], None)]
    for earlier in candidates:
        if earlier["digest"] == new["digest"]:
            return earlier
    predecessor = predecessor_of(new, unused)
    for earlier in candidates:
        if earlier["timeless"] != new["timeless"]:
            continue
        # An earlier release has asked this question without recording when, so only its position can confirm the match.
        if earlier["times"] is None:
            is_same = earlier is predecessor
        else:
            is_same = have_aged(earlier["times"], new["times"], DRIFT_S if earlier is predecessor else ROUNDING_S)
        if is_same:
            return earlier
    return None


def predecessor_of(new: Occurrence, unused: Sequence[Occurrence], *, is_placed: bool = False) -> Occurrence | None:
    """Return the ``interrupt`` or subgraph call from a task's earlier run at the same position as ``new``, or None.

    ``unused`` has the earlier calls that are not yet matched. Calls in concurrent branches never match, unless the
    caller knows that their order is reliable (``is_placed``).
    """
    for earlier in reversed(unused):
        if (earlier["scope"], earlier["position"]) == (new["scope"], new["position"]):
            is_order_reliable = is_placed or (earlier["is_alone"] and new["is_alone"])
            return earlier if is_order_reliable else None
    return None


def without(memos: Iterable[Memo], used: Iterable[Memo]) -> list[Memo]:
    """Return the items of ``memos`` that are not in ``used``, by identity, since a task may repeat a question."""
    used_ids = set(map(id, used))
    return [memo for memo in memos if id(memo) not in used_ids]


def text_of(value: Any, enclosing: tuple[int, ...] = ()) -> str:
    """Return a canonical text for hashing a value: the same in every process, and for the value's deserialized copy.

    ``enclosing`` has the ids of the containers being visited, to detect cycles.
    """
    if id(value) in enclosing:
        return "..."
    enclosing = (*enclosing, id(value))
    # LangGraph gives messages random ids, which would differ in the task's next run.
    if isinstance(value, BaseMessage):
        value = {name: field for name, field in vars(value).items() if name != "id"}
    elif isinstance(value, BaseModel):
        value = dict(value)
    elif dataclasses.is_dataclass(value) and not isinstance(value, type):
        value = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        value = {f"{text_of(key, enclosing)}: {text_of(item, enclosing)}" for key, item in value.items()}
        return f"{{{', '.join(sorted(value))}}}"
    if isinstance(value, set | frozenset):
        return f"{{{', '.join(sorted(text_of(item, enclosing) for item in value))}}}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(text_of(item, enclosing) for item in value)}]"
    return repr(value) if isinstance(value, str | bytes) else _ADDRESS.sub("", str(value))
