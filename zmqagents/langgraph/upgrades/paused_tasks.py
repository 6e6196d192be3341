"""Resumes the graph tasks that a release up to 0.4.0 has interrupted. Those have checkpoints, but no memos."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from zmqagents.langgraph import internals
from zmqagents.langgraph.memos import Memo, occurrence_of
from zmqagents.langgraph.saver import ThreadNamespace, TurnSaver


def questions_without_memos(
    scope: str, given: Mapping[str, Any], shown: Mapping[str, Any], *, is_sequential: bool, since_s: float
) -> list[Memo]:
    """Rebuild a task's answered questions from LangGraph's own list in the configurable ``given``.

    LangGraph stores every answer, but only the last question, which ``shown`` has by its id. So the ``digest`` of the
    others is None, for unknown, as are all ``times``. Unless the task asks in a fixed order (``is_sequential``), only
    its last answer is usable.
    """
    answers, namespace = given[internals.SCRATCHPAD].resume, given[internals.NAMESPACE]
    questions = []
    for position, answer in enumerate(answers):
        ids = [internals.interrupt_id(namespace, count) for count in (position, 0)]  # older LangGraph: always 0
        is_last = position == len(answers) - 1
        values = [shown[interrupt_id] for interrupt_id in ids if is_last and interrupt_id in shown]
        value = values[0] if values else None
        question = occurrence_of(value, scope=scope, position=position, is_alone=True, since_s=since_s)
        question |= {"times": None, "answer": answer}
        # An answer with neither a known value nor a reliable position is dropped, or it could go to the wrong question.
        if is_sequential and values:
            questions.append(question)
        elif is_sequential:  # the value is unknown, so match by position alone
            questions.append(question | {"digest": None})
        elif values:  # any branch may have asked it
            questions.append(question | {"scope": None})
    return questions


def has_checkpoints_without_memo(saver: TurnSaver, first: ThreadNamespace, number: int) -> bool:
    """Return whether a subgraph call that has no memo finds checkpoints all the same. ``first`` is that of call 0."""
    thread_namespace = ThreadNamespace(first.thread_id, f"{first.namespace}|{number}") if number else first
    return not first.has_memory and saver.latest(thread_namespace) is not None


def tasks_without_memos(saver: TurnSaver, state: Mapping[str, Any]) -> set[str]:
    """Return the ids of the interrupted tasks whose finished tool calls the conversation's state doesn't record."""
    return set() if "memos" in state else {task_id for task_id, _ in saver.interrupts()}
