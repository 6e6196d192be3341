"""Converts a workflow's question into a request that a person can read.

The orchestrations are an optional package, so their classes are matched by name.
"""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import Any

from agent_framework import (
    AgentExecutorResponse,
    AgentResponse,
    AgentResponseUpdate,
    ChatResponse,
    ChatResponseUpdate,
    Message,
)
from pydantic_core import to_jsonable_python

from zmqagents.conversations.messages import InputRequest

REVIEW = "zmqagents.review"
"""The member of a question's ``arguments`` that tells a client that a text is feedback, and an empty one approves."""

_HIDDEN_ROLES = ("system", "developer", "tool")  # instructions and tools' results are not for clients


def question_of(request_id: str, event: Mapping[str, Any]) -> InputRequest:
    """Return the request for a workflow's ``request_info`` event, in the form of its ``to_dict``."""
    data = event.get("data")
    if isinstance(data, str):
        return InputRequest(request_id, "question", text=data, arguments=data)
    arguments = to_jsonable_python(data, bytes_mode="base64", inf_nan_mode="null", fallback=_text_of)
    text = _review_text(data, answer_type=event.get("response_type") or "")
    if text:
        arguments[REVIEW] = True
    return InputRequest(request_id, "question", text=text, arguments=arguments)


def _review_text(data: Any, *, answer_type: str) -> str:
    """Return what an orchestration asks a person to review; empty for any other question."""
    if type(data).__name__ == "MagenticPlanReviewRequest" and answer_type.endswith(".MagenticPlanReviewResponse"):
        heading = "The team has stalled. Review its new plan" if data.is_stalled else "Review the plan"
        return f"{heading}:\n\n{_text_of(data.plan)}"
    if isinstance(data, AgentExecutorResponse) and answer_type.endswith(".AgentRequestInfoResponse"):
        return f"Review the response of {data.executor_id}:\n\n{_text_of(data.agent_response)}"
    return ""


def _text_of(value: object) -> str:
    """Return the string for an object that has no JSON form, without the messages of hidden roles."""
    if isinstance(value, Message | AgentResponseUpdate | ChatResponseUpdate) and value.role in _HIDDEN_ROLES:
        return ""
    if isinstance(value, AgentResponse | ChatResponse):
        shown = copy(value)
        shown.messages = [message for message in value.messages if message.role not in _HIDDEN_ROLES]
        return str(shown)
    if isinstance(value, Message) and type(value).__str__ is object.__str__:  # which would give its address
        return value.text
    return str(value)
