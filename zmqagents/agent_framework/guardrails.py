"""Holds back a turn's text while middleware may still reject or replace the response.

The framework streams it out first, unless the middleware asks for buffering. That is the caller's choice where the
caller streams. Here the host has chosen to stream, and the text of a job is stored for any reader.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import partial
from typing import Any

from agent_framework import AgentContext, AgentResponse, AgentResponseUpdate, ChatContext, WorkflowAgent

from zmqagents.agent_framework.compat import AgentMiddlewarePipeline, ChatMiddlewarePipeline, intercept, named_arguments
from zmqagents.conversations.context import TurnContext
from zmqagents.conversations.messages import TextDelta

current_text: ContextVar[TurnText | None] = ContextVar("zmqagents_turn_text", default=None)
"""None within a tool: the text of an agent in it is not streamed."""


class TurnText:
    """Emits the text of a response."""

    def __init__(self, turn: TurnContext, agent: object) -> None:
        self._turn = turn
        self._is_workflow = isinstance(agent, WorkflowAgent)
        self._sent: list[str] = []
        self._held: list[TextDelta] = []
        self._message_ids: dict[str, str] = {}
        """Of each source's latest text."""
        self.is_guarded = False

    async def send(self, update: AgentResponseUpdate) -> None:
        """Emit the text of an update, or hold it back."""
        if not update.text:
            return
        source = (update.author_name or "") if self._is_workflow else ""
        if source and update.message_id and update.message_id != self._message_ids.get(source):
            self._message_ids[source] = update.message_id
            await self._send(TextDelta("", source))
        await self._send(TextDelta(update.text, source))

    async def _send(self, part: TextDelta) -> None:
        if self.is_guarded:
            self._held.append(part)
        else:
            self._sent.append(part.text)
            await self._turn.emit(part)

    async def finish(self, response: AgentResponse[Any]) -> None:
        """The response has passed all middleware. That of a workflow consists of its updates."""
        if self._is_workflow:
            for part in self._held:
                await self._turn.emit(part)
        elif self._held and (rest := response.text.removeprefix("".join(self._sent))):
            await self._turn.emit(TextDelta(rest))


def install_patches() -> None:
    """Idempotent. They act only within a turn."""
    intercept(AgentMiddlewarePipeline, "execute", _notice_guards)
    intercept(ChatMiddlewarePipeline, "execute", _notice_guards)


async def _notice_guards(_turn: TurnContext, execute: partial[Any]) -> Any:
    result = await execute()
    context = named_arguments(execute)["context"]
    if (text := current_text.get()) is not None and context.stream and _judges_result(context):
        text.is_guarded = True
    return result


def _judges_result(context: AgentContext | ChatContext) -> bool:
    """Middleware that transforms the updates as well was written for streaming. The framework's own only observes."""
    if context.stream_buffer_updates:
        return False
    transforms = () if context.stream_update_transforms else context.stream_result_transforms
    is_transformed = any(not getattr(one, "__module__", "").startswith("agent_framework") for one in transforms)
    return is_transformed or bool(context.stream_result_gates_before or context.stream_result_gates_after)
