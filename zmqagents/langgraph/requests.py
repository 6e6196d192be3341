"""Converts a graph's interrupts into requests for a person, and the answers into a ``Command`` that resumes the graph.

A request's id is normally the id of its interrupt. Tool approvals from ``HumanInTheLoopMiddleware`` add a suffix:
``"<interrupt id> <index>"`` if the interrupt covers a batch of tool calls, or ``"<interrupt id> call"`` if each tool
call has its own interrupt.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.types import Command, Interrupt, StateSnapshot

from zmqagents.conversations import Decision, InputRequest, TurnInput
from zmqagents.conversations.context import current_call_id
from zmqagents.conversations.messages import to_json
from zmqagents.errors import InvalidAnswerError
from zmqagents.langgraph.messages import messages_in
from zmqagents.langgraph.refusals import calls_in

BREAKPOINT = "breakpoint"  # the id of the request at interrupt_before or interrupt_after


def requests_of(
    waiting: StateSnapshot, call_ids: Mapping[str, str | None], *, reviews_as_approvals: bool
) -> list[InputRequest]:
    """Return the requests of an interrupted graph. ``reviews_as_approvals`` makes each reviewed call an approval."""
    requests: list[InputRequest] = []
    for interrupt in waiting.interrupts:
        reviews = list(_reviews_in(interrupt)) if reviews_as_approvals else []
        requests += reviews or [_request_of(interrupt)]
    if waiting.next and not requests:
        return [_breakpoint_before(waiting.next, waiting.values)]
    return [replace(request, tool_call_id=call_ids.get(request.id)) for request in requests]


def call_ids_of(interrupt_id: str, value: Any, state: Any) -> dict[str, str | None]:
    """Return the ``tool_call_id`` of each request that a running ``interrupt(value)`` may become, by the request's id.

    ``state`` is the input of the node that asks.
    """
    # A batch has no ids, and may list only one of two equal calls. But until it is serialized, an action's arguments
    # are the very dictionary that its call has.
    calls = [call for message in messages_in(state) if isinstance(message, AIMessage) for call in message.tool_calls]
    owners = ([call["id"] for call in calls if call["args"] is action["args"]] for action in calls_in(value))
    batch = {f"{interrupt_id} {index}": ids[0] for index, ids in enumerate(owners) if len(ids) == 1}
    return batch | dict.fromkeys((interrupt_id, f"{interrupt_id} call"), current_call_id.get())


def _request_of(interrupt: Interrupt) -> InputRequest:
    value, schema = interrupt.value, getattr(interrupt, "response_schema", None)  # LangGraph 1.2 has no schemas
    text, arguments = (value, None) if isinstance(value, str) else ("", to_json(value))
    if schema is None:
        return InputRequest(interrupt.id, "question", text, None, arguments)
    if schema.get("type") == "boolean":
        return InputRequest(interrupt.id, "approval", text, None, arguments)
    return InputRequest(interrupt.id, "question", text, None, {"value": to_json(value), "response_schema": schema})


def _breakpoint_before(nodes: Sequence[str], values: Any) -> InputRequest:
    """Return the request to continue with ``nodes``. It lists any tool calls in the state's last message."""
    messages = values.get("messages", ()) if isinstance(values, dict) else ()
    calls = [call for last in messages[-1:] for call in getattr(last, "tool_calls", ())]
    arguments = {"tool_calls": [{"name": call["name"], "args": to_json(call["args"])} for call in calls]}
    text = f"Continue with {', '.join(dict.fromkeys(nodes))}?"
    return InputRequest(BREAKPOINT, "approval", text, None, arguments if calls else None)


def _reviews_in(interrupt: Interrupt) -> Iterator[InputRequest]:
    """Yield an approval request for each tool call that ``HumanInTheLoopMiddleware`` asks about in an interrupt."""
    value = interrupt.value
    if _is_review(value):
        for index, action in enumerate(value["action_requests"]):
            text = action.get("description", "")
            yield InputRequest(f"{interrupt.id} {index}", "approval", text, action["name"], to_json(action["args"]))
    elif isinstance(value, dict) and value.get("type") == "tool_approval":
        text, arguments = value.get("description", ""), to_json(value.get("args"))
        yield InputRequest(f"{interrupt.id} call", "approval", text, value.get("name"), arguments)


def _is_review(value: Any) -> bool:
    """Return whether this is a ``HumanInTheLoopMiddleware`` batch whose calls all allow ``approve`` and ``reject``."""
    if not isinstance(value, dict) or not value.get("action_requests"):
        return False
    reviews: Sequence[Any] = value.get("review_configs", ())
    return bool(reviews) and all({"approve", "reject"} <= set(review["allowed_decisions"]) for review in reviews)


def resumption_of(given: TurnInput, waiting: StateSnapshot) -> Command[Any] | None:
    """Build the ``Command`` that resumes a paused graph with the answers in ``given``.

    Returns None for an answer to a breakpoint, because LangGraph continues from a breakpoint when its input is None.
    Raises InvalidAnswerError if an answer doesn't fit what the graph is waiting on.
    """
    answers: Mapping[str, Any] = given.answers or {}
    interrupts = {interrupt.id: interrupt for interrupt in waiting.interrupts}
    known = {*interrupts, BREAKPOINT} if waiting.next else set(interrupts)
    resume: dict[str, Any] = {}
    # The middleware matches decisions to calls by order. A plain sort would put index 10 before index 2.
    for request_id in sorted(answers, key=lambda request_id: (len(request_id), request_id)):
        interrupt_id, _, index = request_id.partition(" ")
        decision = given.decisions.get(request_id, Decision())
        if interrupt_id not in known:  # LangGraph would ignore the answer, and end the run
            raise InvalidAnswerError("the graph no longer has the node that asked: dismiss the conversation's requests")
        if not index:
            if decision.arguments is not None:
                raise InvalidAnswerError("only a tool call that HumanInTheLoopMiddleware reviews takes arguments")
            resume[interrupt_id] = answers[request_id]
            continue
        review = _review_of(interrupts[interrupt_id].value, index, decision, is_approved=answers[request_id])
        if index == "call":
            resume[interrupt_id] = review
        else:
            resume.setdefault(interrupt_id, {"decisions": []})["decisions"].append(review)
    return None if BREAKPOINT in answers else Command(resume=resume)


def _review_of(request: Mapping[str, Any], index: str, decision: Decision, *, is_approved: bool) -> dict[str, Any]:
    """Convert a person's decision on one tool call into the format of ``HumanInTheLoopMiddleware``.

    ``request`` is the interrupt's value. ``index`` is the call's position in a batch, or else ``"call"``.
    """
    if not is_approved:
        return {"type": "reject", "message": decision.reason} if decision.reason else {"type": "reject"}
    if decision.arguments is None:
        return {"type": "approve"}
    if index == "call":  # its response_schema refuses an edit that isn't allowed
        name = request["name"]
    else:
        name = request["action_requests"][int(index)]["name"]
        if "edit" not in request["review_configs"][int(index)]["allowed_decisions"]:
            raise InvalidAnswerError(f"the arguments of {name!r} can't be edited: 'edit' is not in allowed_decisions")
    return {"type": "edit", "edited_action": {"name": name, "args": decision.arguments}}
