"""Converts the JSON answer to a workflow's question into the type that the workflow has asked for."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any, get_origin

from agent_framework import Message, Workflow, WorkflowEvent
from pydantic import BaseModel, PydanticUserError, TypeAdapter

from zmqagents.agent_framework.compat import is_instance_of, try_coerce_to_type
from zmqagents.errors import InvalidAnswerError

_USER_CONTENTS = ("text", "data", "uri")  # any other may be a tool's call, result or approval


def expected_type(workflow: Workflow, question: WorkflowEvent[Any]) -> Any:
    """Return the type of answer that the question's handler takes.

    A checkpoint restores ``list[Message]`` as ``list``, and an answer that no handler takes is silently dropped.
    """
    handled = getattr(workflow.executors.get(question.source_executor_id), "_response_handlers", ())
    fitting = {
        response_type
        for request_type, response_type in handled
        if get_origin(response_type) is question.response_type and is_instance_of(question.data, request_type)
    }
    return fitting.pop() if len(fitting) == 1 else question.response_type


def as_type(answer: Any, expected: Any) -> Any:
    """Convert a JSON answer to the expected type.

    This includes the workflow's own conversion, so that the result is what a handler gets.
    """
    if isinstance(answer, str):
        if expected in (list, list[Message]):  # as a handoff workflow asks for the next message
            return [Message("user", [answer])]
        if hasattr(expected, "from_strings"):  # the orchestrations' AgentRequestInfoResponse; no text approves
            return expected.from_strings([answer] if answer else [])
        if getattr(expected, "__name__", "") == "MagenticPlanReviewResponse":  # by name, since its package is optional
            return expected.revise([answer] if answer else [])
    with suppress(PydanticUserError):
        return TypeAdapter(expected).validate_python(answer)
    return try_coerce_to_type(answer, expected)


def check_speaks_as_user(answer: Any) -> None:
    """Raise InvalidAnswerError if a converted answer has a message that no user could have sent."""
    for message in _messages_in(answer):
        if message.role != "user" or any(content.type not in _USER_CONTENTS for content in message.contents):
            raise InvalidAnswerError(
                "an HTTP client can answer only with texts and files in the role 'user': send other messages from"
                " Python, with Conversation"
            )


def _messages_in(value: Any) -> Iterator[Message]:
    members: Any = ()
    if isinstance(value, Message):
        yield value
    elif isinstance(value, list | tuple | set | frozenset):
        members = value
    elif isinstance(value, dict | BaseModel):
        members = dict(value).values()
    elif is_dataclass(value):
        members = [getattr(value, field.name, None) for field in fields(value)]
    for member in members:
        yield from _messages_in(member)
