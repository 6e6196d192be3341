"""Keeps *memos*: notes of what an unfinished graph task has already done.

LangGraph reruns an unfinished task from its start, both in a retry and after a person's answer.

In a rerun, LangGraph matches ``interrupt``, subgraph and ``@task`` calls to their stored results by call order, which
can vary in concurrent code. Memos identify each call by its content instead. Memos are saved in the turn's progress log
for a retry. While the graph waits for an answer, they are saved in the conversation's state.

| kind | what one memo records |
|---|---|
| ``questions`` | an ``interrupt`` call: an ``Occurrence`` with the interrupt's ``id``, and later the ``answer`` |
| ``subgraphs`` | a subgraph call: an ``Occurrence`` with the ``number`` that selects its checkpoint namespace |
| ``acted`` | the ``number`` of a subgraph call in which a tool has finished |
| ``tasks`` | a ``@task`` call, with the ``index`` under which LangGraph stores the result |
| ``calls`` | a finished ``ToolNode`` call, with its output |
| ``tools`` | any finished tool call, so that a rerun can warn if it repeats the call |
| ``refusals`` | the blocking or unblocking of a rejected tool call; retained for the whole graph, not for one task |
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

Kind: TypeAlias = Literal["questions", "subgraphs", "acted", "tasks", "calls", "tools", "refusals"]
Memo: TypeAlias = dict[str, Any]
Occurrence: TypeAlias = Memo
"""A fingerprint that identifies an ``interrupt`` call or subgraph call when its graph task runs again."""

REMEDY = "compute what varies in an earlier node or in a @task"

ROUNDING_S = 1.0  # the tolerance for a timestamp in whole seconds
# The tolerance for a timestamp from another machine's clock. It applies only if the position in the task matches too.
DRIFT_S = 120.0

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")


class Memos:
    """A thread-safe collection of memos, grouped by graph task."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._by_task: dict[str, dict[str, list[Memo]]] = {}

    def of(self, task: str, kind: Kind) -> list[Memo]:
        """Return the named task's memos of one kind. The list is not a copy, so appending to it adds a memo."""
        with self.lock:
            return self._by_task.setdefault(task, {}).setdefault(kind, [])

    def lists(self, kind: Kind) -> list[list[Memo]]:
        """Return all memos of one kind, as one list per graph task."""
        with self.lock:
            return [memos[kind] for memos in self._by_task.values() if kind in memos]

    def forget(self, task: str) -> None:
        """Delete the memos of a finished graph task, including the memos of its nested tasks."""
        with self.lock:
            for name in [name for name in self._by_task if name == task or name.startswith(f"{task}/")]:
                del self._by_task[name]

    def restore(self, stored: Mapping[str, Any]) -> None:
        """Load memos from JSON data that ``Memos.stored()`` produced."""
        self._by_task.update(copy.deepcopy(stored))

    def stored(self) -> dict[str, Any]:
        """Return a copy of all memos as JSON data, to be saved in the conversation's state."""
        with self.lock:
            return copy.deepcopy({name: memos for name, memos in self._by_task.items() if any(memos.values())})


def occurrence_of(value: Any, *, scope: str, position: int, is_alone: bool, since_s: float) -> Occurrence:
    """Build an ``Occurrence``: a fingerprint of one ``interrupt`` call or subgraph call.

    When a graph task runs again, the fingerprint identifies the same call in the new run.

    Args:
        value: The question, or the subgraph's input. The result holds the value's timestamps and hashes, not the value.
        scope: The name of the graph task or ``ToolNode`` call that makes this call.
        position: The number of earlier calls of the same kind in that scope.
        is_alone: Whether the call is made sequentially, rather than in one of several concurrent branches.
        since_s: The Unix time at which the current attempt at the turn began.
    """
    text = text_of(value)
    timeless, times = split_times(text, since_s)
    digests = {"digest": digest_of(text), "timeless": digest_of(timeless), "times": times}
    return {**digests, "scope": scope, "position": position, "is_alone": is_alone}


def counterpart_of(new: Occurrence, unused: Sequence[Occurrence]) -> Occurrence | None:
    """Return the unused earlier call that has the same question or subgraph input as ``new``, or None.

    Two values also match if they differ only in timestamps that have advanced with the clock. The caller must warn
    about such an inexact match.
    """
    candidates = [memo for memo in unused if memo["scope"] in (new["scope"], None)]
    for earlier in candidates:
        if earlier["digest"] == new["digest"]:
            return earlier
    predecessor = predecessor_of(new, unused)
    for earlier in candidates:
        # Timestamps may differ, or a question that includes the current time would be asked forever. No other
        # difference is tolerated: the approval of one price, for example, must not apply to another price.
        if earlier["timeless"] != new["timeless"]:
            continue
        # If it is unknown when this question was asked, only its position can confirm the match.
        if earlier["times"] is None:
            is_same = earlier is predecessor
        else:
            is_same = have_aged(earlier["times"], new["times"], DRIFT_S if earlier is predecessor else ROUNDING_S)
        if is_same:
            return earlier
    return None


def predecessor_of(
    new: Occurrence, unused: Sequence[Occurrence], *, has_fixed_position: bool = False
) -> Occurrence | None:
    """Return the unused earlier call that has the same position as ``new``, or None.

    The order can vary in a concurrent branch, so a call in one matches only if ``has_fixed_position`` vouches for the
    order.
    """
    for earlier in reversed(unused):
        if (earlier["scope"], earlier["position"]) == (new["scope"], new["position"]):
            is_order_reliable = has_fixed_position or (earlier["is_alone"] and new["is_alone"])
            return earlier if is_order_reliable else None
    return None


def without(memos: Iterable[Memo], used: Iterable[Memo]) -> list[Memo]:
    """Return the items of ``memos`` that are not in ``used``, comparing by identity."""
    # A task that asks the same question twice may have two equal memos, of which only one is used.
    used_ids = set(map(id, used))
    return [memo for memo in memos if id(memo) not in used_ids]


def text_of(value: Any, enclosing: tuple[int, ...] = ()) -> str:
    """Return a canonical string for hashing, which is the same in every process and after serialization.

    ``enclosing`` has the ids of the outer containers, to detect cycles.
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
