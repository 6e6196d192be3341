"""Translates between deferred tool calls and a conversation's requests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping
from typing import Any, Literal

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ToolApproved, ToolCallPart, ToolDenied

from zmqagents.conversations import Decision, InputRequest, TurnContext
from zmqagents.conversations.messages import to_json


def requests_of(deferred: DeferredToolRequests, *, is_delegate: bool = False) -> Iterator[InputRequest]:
    """Yield a request for each deferred call. A delegate's has no ``tool_call_id``, since it streams nothing."""
    texts = {call_id: json.dumps(to_json(metadata)) for call_id, metadata in deferred.metadata.items() if metadata}

    def request_of(call: ToolCallPart, prefix: str, kind: Literal["approval", "question"]) -> InputRequest:
        key, text = f"{prefix} {call.tool_call_id}", texts.get(call.tool_call_id, "")
        call_id = None if is_delegate else call.tool_call_id
        return InputRequest(key, kind, text, call.tool_name, call.args_as_dict(), tool_call_id=call_id)

    for call in deferred.approvals:
        yield request_of(call, "approval", "approval")
    for call in deferred.calls:
        yield request_of(call, "call", "question")


def results_of(
    answers: Mapping[str, Any], decisions: Mapping[str, Decision], metadata: dict[str, dict[str, Any]]
) -> DeferredToolResults:
    """Convert the answers to ``requests_of`` into results. An approved tool gets its request's metadata back."""
    results = DeferredToolResults(metadata=metadata)
    for request_id, answer in answers.items():
        kind, _, call_id = request_id.partition(" ")
        decision = decisions.get(request_id, Decision())
        if kind != "approval":
            results.calls[call_id] = answer
        elif answer:
            results.approvals[call_id] = ToolApproved(override_args=decision.arguments)
        else:
            results.approvals[call_id] = ToolDenied(decision.reason) if decision.reason else ToolDenied()
    return results


async def ask_for(
    turn: TurnContext, requests: DeferredToolRequests, results: DeferredToolResults | None, *, is_delegate: bool
) -> DeferredToolResults | None:
    """Complete the results by pausing the turn for the requests that are still open."""
    remaining = requests if results is None else requests.remaining(results)
    if remaining is None:
        return results
    asked = list(requests_of(remaining, is_delegate=is_delegate))
    replies = await asyncio.gather(*(turn.ask(request, is_editable=True) for request in asked))
    answers = {request.id: answer for request, (answer, _) in zip(asked, replies, strict=True)}
    decisions = {request.id: decision for request, (_, decision) in zip(asked, replies, strict=True)}
    answered = results_of(answers, decisions, dict(remaining.metadata))
    if results is not None:
        answered.update(results)
    return answered
