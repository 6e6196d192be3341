"""What an unfinished task has done, beside its writes. LangGraph runs such a task again from its start.

LangGraph matches a task's answers, subgraphs and ``@task``s by their order, which concurrent code doesn't repeat. Memos
say what each of them was for. They are logged for a retry, and are part of the state while the graph waits.

| kind | one memo for each |
|---|---|
| ``questions`` | call of ``interrupt``: an ``Occurrence`` with its ``id``, and later its ``answer`` |
| ``subgraphs`` | call of a graph: an ``Occurrence`` with its ``number`` |
| ``tasks`` | call of a ``@task``, with its ``index`` |
| ``calls`` | finished call of a ``ToolNode``, with its output |
| ``tools`` | finished tool, to notice if it is repeated |
"""

from __future__ import annotations

import copy
import dataclasses
import re
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Literal, TypeAlias

from langchain_core.messages import BaseMessage
from pydantic import BaseModel

from zmqagents.conversations.turn import digest_of

Kind: TypeAlias = Literal["questions", "subgraphs", "tasks", "calls", "tools"]
Memo: TypeAlias = dict[str, Any]
Occurrence: TypeAlias = Memo
"""A value that a task has passed on. See ``occurrence_of``."""

REMEDY = "compute what varies in an earlier node or in a @task"

_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")
_TIMESTAMP = re.compile(r"(\d{4}-\d\d-\d\d[T ])?\d\d?:\d\d:\d\d(\.\d+)?")
_LONG_NUMBER = re.compile(r"\b(\d{10,19}(\.\d+)?|\d{1,9}\.\d{4,})\b")
_UNIX_TIME_SPAN_S = 90 * 86_400  # a question may name a deadline
_MONOTONIC_SPAN_S = 60


class Memos:
    """By the name of the task, and then by kind. Tasks use them in any thread."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self._by_task: dict[str, dict[str, list[Memo]]] = {}

    def of(self, task: str, kind: Kind) -> list[Memo]:
        """The list to read, and to add to."""
        with self.lock:
            return self._by_task.setdefault(task, {}).setdefault(kind, [])

    def lists(self, kind: Kind) -> list[list[Memo]]:
        """Those of all tasks."""
        with self.lock:
            return [memos[kind] for memos in self._by_task.values() if kind in memos]

    def forget(self, task: str) -> None:
        """A task has finished, and so have those within it."""
        with self.lock:
            for name in [name for name in self._by_task if name == task or name.startswith(f"{task}/")]:
                del self._by_task[name]

    def restore(self, stored: Mapping[str, Any]) -> None:
        """The inverse of ``stored``."""
        self._by_task.update(copy.deepcopy(stored))

    def stored(self) -> dict[str, Any]:
        """As JSON data."""
        with self.lock:
            return copy.deepcopy({name: memos for name, memos in self._by_task.items() if any(memos.values())})


def occurrence_of(value: Any, *, scope: str, position: int, is_alone: bool) -> Occurrence:
    """Describe a question, or the input of a subgraph.

    Args:
        value: Only digests of it are retained.
        scope: The name of the task, or of the call of a ``ToolNode`` within it.
        position: How many of its kind have preceded it in that scope.
        is_alone: Whether it is on the scope's main path, rather than in one of several concurrent branches.
    """
    text = text_of(value)
    digests = {"digest": digest_of(text), "timeless": digest_of(_without_times(text))}
    return {**digests, "scope": scope, "position": position, "is_alone": is_alone}


def _without_times(text: str) -> str:
    text = _TIMESTAMP.sub("", text)
    return _LONG_NUMBER.sub(lambda number: "" if _is_clock_reading(float(number[0])) else number[0], text)


def _is_clock_reading(number: float) -> bool:
    """Its digits alone can't tell it from an amount or an id, so it must also be near the present."""
    is_unix_time = any(abs(number / per_s - time.time()) < _UNIX_TIME_SPAN_S for per_s in (1, 1e3, 1e6, 1e9))
    return is_unix_time or abs(number - time.monotonic()) < _MONOTONIC_SPAN_S


def counterpart_of(new: Occurrence, unused: Sequence[Occurrence]) -> Occurrence | None:
    """The earlier occurrence that this one repeats.

    That is one with an equal value. But a value with the time in it would never be matched, and its graph would never
    finish. So its predecessor counts too, if only a timestamp differs. The caller has to warn of that.

    *Rejected:* the same for any value that changes in every run. A live price does, and must not be paid unseen.
    """
    for earlier in unused:
        if earlier["scope"] in (new["scope"], None) and earlier["digest"] == new["digest"]:
            return earlier
    predecessor = predecessor_of(new, unused)
    if predecessor is not None and predecessor["timeless"] == new["timeless"]:
        return predecessor
    return None


def predecessor_of(new: Occurrence, unused: Sequence[Occurrence]) -> Occurrence | None:
    """The latest occurrence in the same place. In concurrent branches a position identifies nothing."""
    for earlier in reversed(unused):
        if (earlier["scope"], earlier["position"]) == (new["scope"], new["position"]):
            return earlier if earlier["is_alone"] and new["is_alone"] else None
    return None


def without(memos: Iterable[Memo], used: Iterable[Memo]) -> list[Memo]:
    """By identity, since a task may ask the same question twice."""
    used_ids = set(map(id, used))
    return [memo for memo in memos if id(memo) not in used_ids]


def text_of(value: Any, enclosing: tuple[int, ...] = ()) -> str:
    """The same for equal values in any process, and for a value and its deserialized copy."""
    if id(value) in enclosing:
        return "..."
    enclosing = (*enclosing, id(value))
    if isinstance(value, BaseMessage):  # LangGraph assigns random ids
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
