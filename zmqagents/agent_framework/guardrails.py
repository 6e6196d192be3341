"""Keeps a turn's text from its readers until it has passed the middleware.

Middleware that reads ``context.result`` finds a stream there if the agent streams, and does nothing. Nothing shows
whether a middleware was written for streams. So where only the host has chosen to stream, the application's middleware
and all below it run unstreamed, and the response continues as a stream of whole messages. That is decided in the
pipeline, since context providers add middleware during the run.

With ``stream=True``, the framework streams a response out before a result gate sees it, unless the middleware asks for
buffering. The text of a job is stored for any reader, so it is held back then.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextvars import ContextVar
from functools import partial
from typing import Any

from agent_framework import (
    AgentContext,
    AgentResponse,
    AgentResponseUpdate,
    ChatContext,
    ChatResponse,
    Message,
    ResponseStream,
    WorkflowAgent,
    WorkflowEvent,
)

from zmqagents._tasks import setting
from zmqagents.agent_framework.compat import (
    AgentMiddlewarePipeline,
    ChatMiddlewarePipeline,
    MiddlewareWrapper,
    named_arguments,
)
from zmqagents.agent_framework.streams import is_stream_optional, updates_of
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.history.message_log import StoredMessage
from zmqagents.conversations.messages import ReasoningDelta, TextDelta, TextEdit
from zmqagents.runtime.api.agents import patch

_POLL_S = 0.001  # nothing signals that a workflow has emptied its queue of events
_MAX_POLLS = 1_000  # the order of messages is not worth holding up a tool for longer

current_text: ContextVar[TurnText | None] = ContextVar("zmqagents_turn_text", default=None)
"""The turn's text emitter. It is None within a tool, whose agents' text is not streamed."""


class TurnText:
    """Emits the text and the reasoning of a response."""

    def __init__(self, turn: TurnContext, agent: Any) -> None:
        self._turn = turn
        self._agent = agent
        self._is_workflow = isinstance(agent, WorkflowAgent)
        self._sent: list[str] = []
        self._held: list[TextDelta | ReasoningDelta] = []
        self._message_ids: dict[str, str] = {}
        """The message id of each source's latest text."""
        self._recorded: set[str] = set()
        self._replayed: set[str] = set()
        """The unstreamed texts that the paused turn has recorded, which this one continues."""
        self.is_guarded = False

    def expect_whole_response(self) -> None:
        """Note that agent middleware runs unstreamed, so that nothing shows whether it will change the response."""
        if not (self._is_workflow and self._turn.is_streaming):  # whose other agents go on streaming
            self.is_guarded = True

    async def send(self, update: AgentResponseUpdate) -> None:
        """Emit the text of an update, or hold it back."""
        source, reasoning = self._source_of(update), self._reasoning_of(update)
        if not (update.text or reasoning):
            return
        if source and update.message_id and update.message_id != self._message_ids.get(source):
            self._message_ids[source] = update.message_id
            await self._send(TextDelta("", source))
        # A workflow may end by streaming what its agents have said among themselves.
        if update.text and update.text in self._recorded:
            await self._turn.emit(TextEdit(source=source, old=update.text))
        if reasoning:
            await self._send(ReasoningDelta(reasoning, source))
        if update.text:
            await self._send(TextDelta(update.text, source))

    async def _send(self, part: TextDelta | ReasoningDelta) -> None:
        if self.is_guarded:
            self._held.append(part)
        else:
            self._sent.append(part.text if isinstance(part, TextDelta) else "")
            await self._turn.emit(part)

    async def flush(self) -> None:
        """Wait until a workflow has relayed the queued updates, which its agents' tool calls would overtake."""
        if self._is_workflow and self._agent.workflow._is_run_active():  # noqa: SLF001
            queue = self._agent.workflow._runner_context  # noqa: SLF001
            # No caller sees this event. The workflow takes it only when the update before it has been sent.
            await queue.add_event(WorkflowEvent.warning("flush"))
            for _ in range(_MAX_POLLS):
                if not await queue.has_events():
                    break
                await asyncio.sleep(_POLL_S)

    async def record(self, messages: Iterable[Message], source: str) -> None:
        """Record a model's unstreamed messages now: a tool may ask, and a workflow's response omits many of them."""
        for message in messages:
            (self._replayed if self._turn.is_catching_up else self._recorded).add(message.text)
            await self._turn.emit(ReasoningDelta(self._reasoning_of(message), source))
            await self._turn.emit(TextEdit(message.text, source))

    async def finish(self, response: AgentResponse[Any]) -> None:
        """Emit the text that readers lack and settle the history, once the response has passed all middleware.

        A streamed workflow's response consists of its updates.
        """
        if self._is_workflow and self._turn.is_streaming:
            for part in self._held:
                await self._turn.emit(part)
        elif self._is_workflow:
            for message in response.messages:
                await self._show(message.text, self._source_of(message))
        elif self._held or not any(self._sent):
            if self._held:
                reasoning = "\n\n".join(filter(None, map(self._reasoning_of, response.messages)))
                await self._turn.emit(ReasoningDelta(reasoning))
            await self._show(response.text.removeprefix("".join(self._sent)))
        else:  # a custom agent's response may have more than its updates
            streamed = "".join("".join(self._sent).split())
            for message in response.messages:
                if message.role == "assistant" and "".join(message.text.split()) not in streamed:
                    await self._show(message.text)
        accepted = [] if self._is_workflow and self._turn.is_streaming else self._accepted(response)
        self._turn.messages.reconcile(accepted, keeps_others=self._is_workflow)

    async def _show(self, text: str, source: str = "") -> None:
        """Send a whole text to the readers. The history gets it from the response instead."""
        if text:
            await self._turn.emit(TextEdit(source=source))  # ends the message that has streamed
            if source:
                await self._turn.emit(TextDelta("", source))
            await self._turn.emit(TextDelta(text, source))
            await self._turn.emit(TextEdit(source=source, old=text))

    def _accepted(self, response: AgentResponse[Any]) -> list[StoredMessage]:
        own_calls = {stored["id"] for stored in self._turn.messages.within() if "arguments" in stored}
        accepted: list[StoredMessage] = []
        for message in (said for said in response.messages if said.role == "assistant"):
            if self._is_workflow and message.text in self._replayed:
                continue
            texts = {"reasoning": self._reasoning_of(message), "text": message.text}
            accepted += [{"kind": kind, "source": self._source_of(message), "text": texts[kind]} for kind in texts]
            calls = [content.call_id for content in message.contents if content.type == "function_call"]
            accepted += [{"kind": "tool", "id": call_id} for call_id in calls]
            is_of_paused_turn = self._turn.notes.answers and calls and own_calls.isdisjoint(calls)
            if is_of_paused_turn:  # which has it in the history already, with all before it
                accepted.clear()
        return accepted

    def _source_of(self, said: AgentResponseUpdate | Message) -> str:
        return (said.author_name or "") if self._is_workflow else ""

    def _reasoning_of(self, said: AgentResponseUpdate | Message) -> str:
        """Return the reasoning to show, without the signatures and encrypted reasoning in ``protected_data``."""
        contents = said.contents if self._turn.shows_reasoning else ()
        return "".join(content.text or "" for content in contents if content.type == "text_reasoning")


def install_patches() -> None:
    """Watch for middleware that may change or reject a response, only within a turn. Idempotent."""
    patch(AgentMiddlewarePipeline, "execute", _watched)
    patch(ChatMiddlewarePipeline, "execute", _watched)


def _watched(original: Callable[..., Any]) -> Callable[..., Any]:
    def execute(*arguments: Any, **options: Any) -> Any:
        call = partial(original, *arguments, **options)
        if current_context() is None and not is_stream_optional.get():  # a caller's session has no context
            return call()
        return _execute(call)

    return execute


async def _execute(execute: partial[Any]) -> Any:
    context, text = named_arguments(execute)["context"], current_text.get()
    middleware = execute.args[0]._middleware  # noqa: SLF001
    is_unstreamed = context.stream and is_stream_optional.get() and not all(map(_is_frameworks, middleware))
    if is_unstreamed:
        context.stream = False
    if text is not None and isinstance(context, AgentContext) and not context.stream:
        text.expect_whole_response()
    if is_unstreamed:
        with setting(is_stream_optional, value=False):
            response = await execute()
        return _stream_of(response) if isinstance(response, AgentResponse | ChatResponse) else response
    result = await execute()
    if text is not None and context.stream and _judges_result(context):
        text.is_guarded = True
    return result


def _is_frameworks(middleware: object) -> bool:
    """Return whether this is middleware of the framework's core, all of which handles streams."""
    return type(middleware).__module__.startswith("agent_framework.") and not isinstance(middleware, MiddlewareWrapper)


def _stream_of(response: AgentResponse[Any] | ChatResponse[Any]) -> ResponseStream[Any, Any]:
    async def updates() -> AsyncIterator[Any]:
        for update in updates_of(response):
            yield update

    return ResponseStream(updates(), finalizer=lambda _: response)


def _judges_result(context: AgentContext | ChatContext) -> bool:
    """Return whether middleware may reject or replace a response that has already streamed.

    Middleware that transforms the updates as well was written for streaming. The framework's own only observes.
    """
    if context.stream_buffer_updates:
        return False
    transforms = () if context.stream_update_transforms else context.stream_result_transforms
    is_transformed = any(not getattr(hook, "__module__", "").startswith("agent_framework") for hook in transforms)
    return is_transformed or bool(context.stream_result_gates_before or context.stream_result_gates_after)
