"""Numbers the subgraphs and ``@task``s that a task calls, so that each finds its own checkpoint when it runs again."""

from __future__ import annotations

from typing import Any, NamedTuple

from zmqagents.langgraph.memos import counterpart_of, occurrence_of, predecessor_of, without
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.saver import Place, TurnSaver
from zmqagents.langgraph.tasks import Task

_REMEDY = "compute what varies in an earlier node or in a @task"


class Start(NamedTuple):
    """How a subgraph starts."""

    number: int
    """It selects the namespace of its checkpoints."""
    may_resume: bool = True


class Subgraphs:
    """For one attempt at a turn."""

    def __init__(self, saver: TurnSaver, recorder: Recorder, *, is_answer: bool) -> None:
        self._saver = saver
        self._memos = saver.memos
        self._recorder = recorder
        self._is_answer = is_answer

    def start(self, task: Task, call: Any, place: Place, *, is_alone: bool) -> Start:
        """``call`` describes the graph and its input, and ``place`` is that of the task's first subgraph."""
        with self._memos.lock:
            known, used = self._memos.of(task.owner.name, "subgraphs"), task.owner.used_subgraphs
            position = sum(one["scope"] == task.name for one in used)
            new = occurrence_of(call, scope=task.name, position=position, is_alone=is_alone)
            unused = [one for one in without(known, used) if one["scope"] == task.name]
            if (found := counterpart_of(new, unused)) is not None:
                used.append(found)
                if found["digest"] != new["digest"]:
                    self._warn(task, f"resumes with its earlier input, although that has changed: {_REMEDY}")
                return Start(found["number"])

            start = Start(max((one["number"] + 1 for one in known), default=0))
            if (predecessor := predecessor_of(new, unused)) is not None:
                # An input that always differs would ask for ever. A retry ends without that allowance.
                new["follows_change"] = self._is_answer
                if place.has_memory:  # another number would be another memory
                    start = Start(predecessor["number"], may_resume=False)
            if unused:
                self._warn(task, f"starts anew, since its input has changed, and may repeat finished tools: {_REMEDY}")
            elif (not is_alone or task.owner.call_count > 1) and self._is_inherited(place, start.number):
                self._warn(task, "resumes from what an earlier release has stored, perhaps for a concurrent call")
            new["number"] = start.number
            used.append(new)
            self._recorder.add_memo(task, "subgraphs", new)
            return start

    def _is_inherited(self, first: Place, number: int) -> bool:
        place = Place(first.thread_id, f"{first.namespace}|{number}") if number else first
        return not first.has_memory and self._saver.latest(place) is not None

    def _warn(self, task: Task, text: str) -> None:
        self._recorder.warn(f"a graph that {task.name!r} calls {text}")

    def index_of_task(self, caller: Task, index: int) -> int:
        """LangGraph's ``index`` counts the node's ``@task``s, and would shift if a finished call is skipped."""
        owner = caller.owner
        with self._memos.lock:
            if not owner.call_count:
                owner.tasks_before_calls = index + 1
                return index
            known, memo = self._memos.of(owner.name, "tasks"), {"scope": caller.name, "position": caller.task_count}
            caller.task_count += 1
            if memo not in known:
                self._recorder.add_memo(caller, "tasks", memo)
            return owner.tasks_before_calls + known.index(memo)
