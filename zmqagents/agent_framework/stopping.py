"""Follows an ``Agent``'s run, and completes its session if the turn is kept.

The framework adds a run's messages to the session only at its end. So they are collected on the way: the input once it
has passed the agent's middleware, each response after the chat middleware, and each result after the tool's.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from inspect import getattr_static
from typing import Any
from weakref import WeakKeyDictionary

from agent_framework import (
    Agent,
    AgentSession,
    BaseChatClient,
    ChatResponse,
    Content,
    HistoryProvider,
    InMemoryHistoryProvider,
    Message,
)

from zmqagents.agent_framework import guardrails
from zmqagents.agent_framework.compat import PENDING_APPROVALS, UNFINISHED_RUN, intercept, named_arguments
from zmqagents.conversations.closing import closing_text, missing_result
from zmqagents.conversations.context import TurnContext, current_call_id
from zmqagents.conversations.finished_calls import CallKey, lost_calls, results_of
from zmqagents.conversations.messages import ToolResult
from zmqagents.conversations.replay.recording import LOST_RESULT

_APPROVALS = ("function_approval_request", "function_approval_response")
_CALLS = ("function_call", "mcp_server_tool_call")


def history_key(agent: Any, options: Any = None) -> str | None:
    """Return the key of the agent's history in its session; None if a turn can't be added to it faithfully.

    That is so if the provider stores the history, or an override could change a message before it is stored.
    """
    is_plain = getattr_static(agent, "run", None) is getattr_static(Agent, "run")
    if not (is_plain and isinstance(agent.client, BaseChatClient)):
        return None
    given = {
        name: value for name, value in [*agent.default_options.items(), *(options or {}).items()] if value is not None
    }
    if given.get("store", agent.client.STORES_BY_DEFAULT) or given.get("conversation_id"):
        return None
    loading = [found for found in agent.context_providers if isinstance(found, HistoryProvider) and found.load_messages]
    history, *others = loading or [InMemoryHistoryProvider()]  # which the agent adds in its first run
    methods = ("before_run", "after_run", "save_messages")
    is_stock = all(getattr_static(history, name) is getattr_static(InMemoryHistoryProvider, name) for name in methods)
    return history.source_id if is_stock and history.store_inputs and history.store_outputs and not others else None


class Progress:
    """A session, and the history that it would have if its run ended now."""

    def __init__(self, session: AgentSession, key: str, given: Iterable[Message]) -> None:
        self.session = session
        self.key = key
        self.restart(given)

    def restart(self, given: Iterable[Message] = ()) -> None:
        """Continue from what the session has stored. Middleware may run the agent several times in a turn."""
        self.messages: list[Message] = [*self.session.state.get(self.key, {}).get("messages", ()), *_copies(given)]

    def kept(self, turn: TurnContext) -> AgentSession:
        """Return the session, with a result for each call, the closing message, and no pending approval."""
        messages, waiting = _settled(self.messages)
        closing = closing_text(turn, [last.text for last in messages[-1:] if last.role == "assistant"])
        if waiting:
            messages.append(Message("tool", [_result_of(turn, call) for call in waiting]))
        for call_id, name, arguments in lost_calls(turn):
            messages.append(Message("assistant", [Content.from_function_call(call_id, name, arguments=arguments)]))
            messages.append(Message("tool", [Content.from_function_result(call_id, result=LOST_RESULT)]))
        if messages and not (messages[-1].role == "assistant" and messages[-1].text):
            messages.append(Message("assistant", [closing]))
        state = self.session.state
        state.setdefault(self.key, {})["messages"] = messages
        for name in UNFINISHED_RUN:  # the history has the run's messages now, and would get them twice
            state.pop(name, None)
        for part in (value for value in state.values() if isinstance(value, dict)):  # middleware may choose its key
            for name in PENDING_APPROVALS:
                part.pop(name, None)
        return self.session


progress: WeakKeyDictionary[TurnContext, Progress] = WeakKeyDictionary()


def key_of(call: Content) -> CallKey:
    """Return what identifies a function call among the finished ones."""
    return call.call_id or "", call.name or "", json.dumps(call.parse_arguments() or {}, default=str)


def _result_of(turn: TurnContext, call: Content) -> Content:
    result: Content | None = results_of(turn).get(key_of(call))
    if result is None:
        return Content.from_function_result(call.call_id or "", result=missing_result(turn))
    named = call.call_id or "", call.name or ""
    if result.exception is None and not turn.messages.results([named]):  # Stop has met its step's commit
        turn.messages.add(ToolResult(*named, result.result))
    return result


def _copies(messages: Iterable[Message]) -> list[Message]:
    """Copy messages. Compaction marks the run's own as excluded, while their summary is only in the prompt."""
    copies = list(map(copy, messages))
    for message in copies:
        message.additional_properties = dict(message.additional_properties)
    return copies


def _settled(messages: list[Message]) -> tuple[list[Message], list[Content]]:
    """Remove the approvals, and the provider's own unanswered calls. Returns the others' unanswered calls as well."""
    waiting: list[Content] = []
    for message in messages:
        for content in message.contents:
            if content.type in _CALLS:
                waiting.append(content)
            elif answered := [call for call in waiting if call.call_id == content.call_id]:
                waiting.remove(answered[0])
        if message.role == "user" and message.text:  # no result can follow a call of an earlier turn
            waiting.clear()
    own = [call for call in waiting if call.type == "function_call" and not call.informational_only]
    dropped = {id(call) for call in waiting if call not in own}
    settled = list(map(copy, messages))
    for message in settled:
        message.contents = [
            item for item in message.contents if item.type not in _APPROVALS and id(item) not in dropped
        ]
    return [message for message in settled if message.contents], own


# -- following the run -------------------------------------------------------------------------------------------------


def install_patches() -> None:
    """Watch for the input of a run, only within a turn. Idempotent."""
    intercept(HistoryProvider, "before_run", _note_input)


def _note_input(turn: TurnContext, before_run: partial[Any]) -> Any:
    given, known = named_arguments(before_run), progress.get(turn)
    if known is not None and given["session"] is known.session:
        known.restart(given["context"].input_messages)
    return before_run()


@contextmanager
def noting_response(turn: TurnContext, response: ChatResponse[Any], session: AgentSession | None) -> Iterator[None]:
    """Note a model's response, and the results that the block adds to it."""
    known, text = progress.get(turn), guardrails.current_text.get()
    has_calls = any(content.type == "function_call" for said in response.messages for content in said.contents)
    # Middleware may yet reject or replace the final reply.
    if known is None or text is None or session is not known.session or (text.is_guarded and not has_calls):
        yield
        return
    earlier = known.messages
    known.messages = [*earlier, *_copies(response.messages)]
    yield
    known.messages = [*earlier, *_copies(response.messages)]


def note_answered(turn: TurnContext, results: list[Content]) -> None:
    """Note the results of the calls that the turn's answers have approved or rejected."""
    if (known := progress.get(turn)) is not None and current_call_id.get() is None:
        known.messages.append(Message("tool", results))
