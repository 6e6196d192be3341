"""Matches each answer to the ``interrupt`` call that asked the question.

Calls are matched by the value passed to ``interrupt``. With ``bind_answers=False``, questions that a graph task asks in
a fixed order are matched by position instead.

LangGraph itself keeps a list of answers for each task, and hands them out in call order. That could give an answer to
the wrong question. So this module reads that list only for a task without memos, and stores in it only the answers that
have a fixed order.

An answer is *missed* if the resumed task asks a different question instead of the answered one. A model-generated
question could differ every time, so a turn fails after too many consecutive misses.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from zmqagents._logging import Log
from zmqagents.conversations import TurnContext
from zmqagents.errors import QuestionChangedError
from zmqagents.langgraph import internals
from zmqagents.langgraph.memos import REMEDY, Memo, counterpart_of, occurrence_of, predecessor_of, without
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.refusals import Refusals
from zmqagents.langgraph.requests import call_ids_of
from zmqagents.langgraph.saver import TurnSaver
from zmqagents.langgraph.tasks import Task
from zmqagents.langgraph.upgrades.paused_tasks import questions_without_memos

logger = Log()

MAX_MISSES = 2
# A concurrent branch also misses its answer if another one asks first. This allows for five such questions.
MAX_CONCURRENT_MISSES = 5


class Questions:
    """Matches a person's answers to the graph's ``interrupt`` calls, during one attempt at a turn."""

    def __init__(self, saver: TurnSaver, recorder: Recorder, refusals: Refusals, *, bind_answers: bool) -> None:
        self.bind_answers = bind_answers
        self._saver = saver
        self._memos = saver.memos
        self._recorder = recorder
        self._refusals = refusals
        self._since_s = time.time()
        self.has_answers = False
        self.call_ids: dict[str, str | None] = {}
        """The ids of the tool calls that wait, by request id. They aren't stored, since a retry asks again."""
        self._shown: dict[str, Any] = {}
        """The values of the interrupts that were pending when this turn's answers arrived, by interrupt id."""
        self._newest: list[Memo] = []
        """The questions that the person has answered in this turn's input."""
        self._taken: list[Memo] = []
        self._changed_scope: str | None = None
        """The name of a graph task whose question has changed since the person answered, if any."""

    def take_answers(self, answers: Mapping[str, Any]) -> None:
        """Attach answers to the pending questions by interrupt id. Forget the others, which the graph asks again."""
        self.has_answers = True
        self._shown = {interrupt.id: interrupt.value for _, interrupt in self._saver.interrupts()} if answers else {}
        for questions in self._memos.lists("questions"):
            for question in questions:
                if "answer" not in question and question["id"] in answers:
                    question["answer"] = answers[question["id"]]
                    self._newest.append(question)
            # LangGraph shows only one of a task's concurrent questions. The others will be asked again.
            questions[:] = [question for question in questions if "answer" in question]

    def count_misses(self, turn: TurnContext) -> int:
        """Return the number of consecutive turns that have missed an answer. Call this after the graph has run.

        Raises QuestionChangedError if the count has reached the limit and this turn has missed all of its answers.
        """
        # A task that has finished without asking has no memos left.
        unfinished = [memo for questions in self._memos.lists("questions") for memo in questions]
        missed = [memo for memo in without(self._newest, self._taken) if memo in unfinished]
        count: int = turn.state.get("misses", 0) + 1 if missed else 0
        # A failure would leave requests open whose answers the graph has acted on.
        has_progress = len(missed) < len(self._newest)
        if has_progress or count < (MAX_MISSES if self._changed_scope else MAX_CONCURRENT_MISSES):
            return count
        if any("node" in entry for entry in turn.notes.log):  # a task has finished, and must not be repeated
            turn.note_effect()
        turn.state_after_failure = {**turn.state, "misses": 0}
        raise QuestionChangedError(
            f"{self._changed_scope or missed[0]['scope']!r} has called interrupt() with a value that differs from the"
            f" answered one, {count} times in a row: {REMEDY}"
            + (
                ", or pass bind_answers=False to host(), which applies an answer whatever the value is"
                if self._changed_scope
                else " (bind_answers=False doesn't apply in a node's own tasks and threads)"
            )
            + ". Repeat the answer to see the current value"
        )

    def configurable_for(
        self, task: Task, value: Any, given: Mapping[str, Any], *, is_alone: bool, has_fixed_position: bool
    ) -> dict[str, Any]:
        """Return a copy of the configurable ``given`` that makes ``interrupt(value)`` return its answer, or pause.

        ``is_alone`` and ``has_fixed_position`` are the results of the ``TaskTracker`` methods of those names.
        """
        with self._memos.lock:
            questions, used = self._memos.of(task.owner.name, "questions"), task.owner.used_answers
            position = sum(scope == task.name for scope, _ in used)
            new = occurrence_of(value, scope=task.name, position=position, is_alone=is_alone, since_s=self._since_s)
            is_sequential = is_alone and task.owner.call_count <= 1
            if not questions:
                questions += questions_without_memos(
                    task.name, given, self._shown, is_sequential=is_sequential, since_s=self._since_s
                )
            earlier = [memo["digest"] for scope, memo in used if scope == task.name]
            new["follows"] = earlier[-1] if earlier and is_alone else None
            unused = without((memo for memo in questions if "answer" in memo), (memo for _, memo in used))
            # "Are you sure?" after one item's question must not get the answer that followed another item's.
            unused = [memo for memo in unused if not new["follows"] or memo.get("follows") in (None, new["follows"])]
            count, namespace = len(used), given[internals.NAMESPACE]
            if not is_alone and new["digest"] in earlier:
                self._recorder.warn(
                    "interrupt-ambiguous",
                    f"concurrent branches of {task.name!r} pass equal values to interrupt(), so their answers may be"
                    " swapped: put the item into the value",
                )
            if (answered := self._answered(task, new, unused, has_fixed_position=has_fixed_position)) is not None:
                self._taken.append(answered)
                used.append((task.name, answered))
                self._refusals.answered(value)
                for outer in task.and_outer():
                    outer.repeated_parts = len(outer.parts.joined())
            else:
                # LangGraph derives the id from the namespace and the count, which concurrent questions would share.
                if not is_sequential or any("answer" not in memo for memo in questions):
                    namespace += f" {len(questions)}"
                questions.append({**new, "id": internals.interrupt_id(namespace, count)})
                self.call_ids |= call_ids_of(questions[-1]["id"], value, task.input)
            answers = copy.deepcopy([memo["answer"] for _, memo in used])
        scratchpad = replace(given[internals.SCRATCHPAD], resume=answers, interrupt_counter=lambda: count)
        # LangGraph's stored list can't say which of some concurrent questions an answer belongs to.
        send = given[internals.SEND] if is_sequential else lambda _: None
        return {**given, internals.SCRATCHPAD: scratchpad, internals.NAMESPACE: namespace, internals.SEND: send}

    def _answered(self, task: Task, new: Memo, unused: list[Memo], *, has_fixed_position: bool) -> Memo | None:
        """Return the answered question that matches ``new``, or None. Warn if it has changed since the answer."""
        predecessor = predecessor_of(new, unused, has_fixed_position=has_fixed_position)
        # Without a digest, the value that was shown is unknown.
        matches_by_position = predecessor is not None and (predecessor["digest"] is None or not self.bind_answers)
        if matches_by_position:
            return predecessor
        found = counterpart_of(new, unused)
        if found is not None and found["digest"] != new["digest"]:
            self._recorder.warn(
                "interrupt-value-varies",
                f"{task.name!r} has passed another value to interrupt() than was shown, and has got that answer all"
                f" the same: {REMEDY}",
            )
        elif found is None and any(memo["scope"] == task.name for memo in unused):
            if predecessor is not None:
                self._changed_scope = task.name
            logger.warning(
                "interrupt-value-changed",
                "%r asks again, since its value for interrupt() is not the one that was answered: %s",
                task.name,
                REMEDY,
            )
        return found
