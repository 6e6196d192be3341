"""Blocks a tool call that a reviewer has rejected, even if ``HumanInTheLoopMiddleware`` no longer reviews that call.

When a graph resumes, the middleware gets the reviewer's decisions by calling ``interrupt`` again. If its ``when`` or
``interrupt_on`` setting has changed in the meantime, the middleware may skip the ``interrupt``, and the rejected tool
call would run. So this module records each rejected or edited call by tool name and arguments. The call stays blocked
until the middleware reads a decision on it, or the graph ends.

It also blocks a call whose own ``ask`` for an approval was declined; see ``conversations/replay/declined.py``.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from langchain_core.messages import ToolMessage
from langgraph.types import Interrupt

from zmqagents.conversations import ToolResult
from zmqagents.langgraph.memos import Memo, Memos
from zmqagents.langgraph.recorder import Recorder
from zmqagents.langgraph.tasks import Task, digest_of_tool

_GRAPH = ""  # in place of a task's name: these memos outlast the node that has asked


class Refusals:
    """Blocks the tool calls that a reviewer has rejected or edited, during one attempt at a turn."""

    def __init__(self, memos: Memos, recorder: Recorder) -> None:
        self._memos = memos
        self._recorder = recorder

    def take_answers(self, interrupts: Iterable[Interrupt], answers: Mapping[str, Any]) -> None:
        """Block the tool calls that a reviewer has rejected or edited.

        Call this before restoring earlier attempts' progress, or it would block calls that those have unblocked.
        """
        for interrupt in interrupts:
            calls, decisions = calls_in(interrupt.value), _decisions_in(answers.get(interrupt.id))
            for call, decision in zip(calls, decisions, strict=False):  # the middleware reports a wrong count
                if (reason := _why_refused(call, decision)) is not None:
                    self._memos.of(_GRAPH, "refusals").append({"digest": _digest_of(call), "reason": reason})

    def answered(self, value: Any) -> None:
        """Unblock the calls in an interrupt's value, whose decisions the middleware is about to read and enforce."""
        for call in calls_in(value):
            if self._refusal_of(call) is not None:
                self._recorder.add_memo(_GRAPH, "refusals", {"digest": _digest_of(call)})

    def result_of(self, task: Task, call: Mapping[str, Any]) -> ToolMessage | None:
        """Return the result of a blocked tool call in this task, with a warning, or None if the call may run."""
        if task.is_one_call and (text := self._recorder.result_if_declined(task, call["name"])) is not None:
            self._recorder.put(ToolResult(call["id"], call["name"], text, source=task.source))
            return ToolMessage(text, name=call["name"], tool_call_id=call["id"])
        if (refusal := self._refusal_of(call)) is None:
            return None
        self._recorder.warn(
            "rejected-call-blocked",
            f"a rejected or edited call of {call['name']!r} is no longer reviewed, and has not run",
        )
        text = f"The user has not approved this call as it is, so the tool has not run. {refusal['reason']}".strip()
        return ToolMessage(text, name=call["name"], tool_call_id=call["id"], status="error")

    def _refusal_of(self, call: Mapping[str, Any]) -> Memo | None:
        memos = self._memos.of(_GRAPH, "refusals")
        if not memos:  # spares most calls the digest
            return None
        digest = _digest_of(call)
        latest = next((memo for memo in reversed(memos) if memo["digest"] == digest), None)
        return latest if latest is not None and "reason" in latest else None


def calls_in(value: Any) -> list[Mapping[str, Any]]:
    """Return the tool calls that an ``interrupt`` value asks a person to review; empty for any other question."""
    if not isinstance(value, Mapping):
        return []
    calls = [value] if value.get("type") == "tool_approval" else value.get("action_requests")
    if not isinstance(calls, list):
        return []
    return calls if all(isinstance(call, Mapping) and "name" in call and "args" in call for call in calls) else []


def _decisions_in(answer: Any) -> list[Any]:
    """Return the reviewer's decisions in an answer, one for each reviewed tool call."""
    decisions = answer.get("decisions") if isinstance(answer, Mapping) else None
    return decisions if isinstance(decisions, list) else [answer]


def _why_refused(call: Mapping[str, Any], decision: Any) -> str | None:
    """Return the possibly empty text that tells the model why a call was rejected or edited; None if it may run."""
    kind = decision.get("type") if isinstance(decision, Mapping) else None
    if kind in ("reject", "respond"):
        return str(decision.get("message") or "")
    edited = decision.get("edited_action") if kind == "edit" else None
    if edited is not None and edited != {"name": call["name"], "args": call["args"]}:
        return f"The user wants this call instead: {edited}"
    return None


def _digest_of(call: Mapping[str, Any]) -> str:
    return digest_of_tool(call["name"], call["args"])
