"""Translates between deferred tool calls and a conversation's requests."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator, Mapping
from typing import Any

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ToolApproved, ToolDenied

from zmqagents.conversations import Decision, InputRequest, TurnContext
from zmqagents.conversations.messages import to_json


def requests_of(deferred: DeferredToolRequests) -> Iterator[InputRequest]:
    """Yield a request for each deferred call."""
    texts = {call_id: json.dumps(to_json(metadata)) for call_id, metadata in deferred.metadata.items() if metadata}
    for call in deferred.approvals:
        text = texts.get(call.tool_call_id, "")
        yield InputRequest(f"approval {call.tool_call_id}", "approval", text, call.tool_name, call.args_as_dict())
    for call in deferred.calls:
        text = texts.get(call.tool_call_id, "")
        yield InputRequest(f"call {call.tool_call_id}", "question", text, call.tool_name, call.args_as_dict())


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
    turn: TurnContext, requests: DeferredToolRequests, results: DeferredToolResults | None
) -> DeferredToolResults | None:
    """Complete the results by pausing the turn for the requests that are still open."""
    remaining = requests if results is None else requests.remaining(results)
    if remaining is None:
        return results
    asked = list(requests_of(remaining))
    replies = await asyncio.gather(*(turn.ask(request, is_editable=True) for request in asked))
    answers = {request.id: answer for request, (answer, _) in zip(asked, replies, strict=True)}
    decisions = {request.id: decision for request, (_, decision) in zip(asked, replies, strict=True)}
    answered = results_of(answers, decisions, dict(remaining.metadata))
    if results is not None:
        answered.update(results)
    return answered
