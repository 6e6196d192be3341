"""Stands in for a model: it refunds the order whose number you write, and repeats the tool's result."""

import re
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.outputs import ChatGeneration, ChatResult


def respond(messages: list[BaseMessage]) -> AIMessage:
    last = messages[-1]
    if last.type == "tool":
        return AIMessage(last.content)
    if order := re.search(r"\d+", last.text):
        call = {"id": f"call-{len(messages)}", "name": "refund", "args": {"order": int(order[0])}}
        return AIMessage("", tool_calls=[call])
    return AIMessage("I can refund an order. What is its number?")


class ScriptedModel(BaseChatModel):
    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> ScriptedModel:
        return self

    def _generate(self, messages: list[BaseMessage], *arguments: Any, **options: Any) -> ChatResult:
        return ChatResult(generations=[ChatGeneration(message=respond(messages))])


scripted_model = ScriptedModel()
