"""Refuses the LangChain models and tools that a recorded function calls outside a step, where none is recorded."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.tracers.context import register_configure_hook

from zmqagents._tasks import setting
from zmqagents.conversations.context import TurnContext, current_context
from zmqagents.conversations.functions.body import FunctionBody
from zmqagents.runtime.api.replay import enclosure


class _Refusal(BaseCallbackHandler):  # type: ignore[misc, unused-ignore]
    raise_error = run_inline = True

    def _refuse(self, *_arguments: object, **_options: object) -> None:
        turn = current_context()
        if turn is not None and turn.is_callee:
            turn.note_unrecorded_work()
            return
        body = enclosure.get()
        if isinstance(body, FunctionBody) and body.is_calling and not body.is_step:
            raise TypeError(
                "the models and tools of LangChain can't be recorded in a function: host() the graph and call"
                " Conversation.submit, or run it in a step(), whose retry repeats all tools of a failed run"
            )

    on_chat_model_start = on_llm_start = on_tool_start = _refuse


_refusal: ContextVar[_Refusal | None] = ContextVar("zmqagents_langchain_refusal", default=None)
register_configure_hook(_refusal, inheritable=True)


@asynccontextmanager
async def record_function(_turn: TurnContext) -> AsyncIterator[None]:
    """Refuse during the block. In a local callee, only note that an answer would repeat them."""
    with setting(_refusal, _Refusal()):
        yield
