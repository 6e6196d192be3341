"""A scripted chat model for LangChain, and the way a user of LangGraph takes a turn without a host."""

import base64
import copy
import json
from typing import Any

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langchain_core.tools import StructuredTool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from tests.differential.harness import Answer
from zmqagents.conversations import InputRequest, TurnResponse, Usage

USAGE = Usage(3, 2)


def call(name, /, **arguments):
    return {"name": name, "args": arguments}


class Model(BaseChatModel):
    """Its response is the one in ``script`` at the count of its own responses since the user's last message.

    That is a text, tool calls, a tuple of both, an exception, or a function of the messages. After the script it
    echoes.
    """

    probe: Any
    script: list = []  # noqa: RUF012 - a field
    label: str = "model"
    breaks_stream: bool = False

    @property
    def _llm_type(self):
        return "scripted"

    def bind_tools(self, tools, **options):
        return self

    def _respond(self, messages):
        start = max((index for index, one in enumerate(messages) if one.type == "human"), default=0)
        count = sum(one.type == "ai" and one.response_metadata.get("by") == self.label for one in messages[start:])
        planned = self.script[count] if count < len(self.script) else f"Seen: {messages[-1].text}"
        planned = planned(messages) if callable(planned) else planned
        if isinstance(planned, Exception):
            raise planned
        if not isinstance(planned, tuple):
            planned = (planned, []) if isinstance(planned, str) else ("", planned)
        text, calls = planned
        calls = calls if isinstance(calls, list) else [calls]
        return AIMessage(
            text,
            tool_calls=[{**one, "id": f"{self.label}-{len(messages)}-{index}"} for index, one in enumerate(calls)],
            response_metadata={"by": self.label, "model_provider": "scripted"},
            usage_metadata={
                "input_tokens": USAGE.input_tokens,
                "output_tokens": USAGE.output_tokens,
                "total_tokens": 5,
            },
        )

    def _chunks(self, messages):
        if self.breaks_stream:
            yield ChatGenerationChunk(message=AIMessageChunk("Half an ans"))
        whole = self._respond(messages)
        middle = len(whole.text) // 2
        calls = [{**one, "args": json.dumps(one["args"]), "index": n} for n, one in enumerate(whole.tool_calls)]
        yield ChatGenerationChunk(message=AIMessageChunk(whole.text[:middle], tool_call_chunks=calls))
        rest = {"response_metadata": whole.response_metadata, "usage_metadata": whole.usage_metadata}
        yield ChatGenerationChunk(message=AIMessageChunk(whole.text[middle:], **rest))

    def _generate(self, messages, *args, **options):
        self.probe.model_sync(_prompt_of(messages), self.label)
        return ChatResult(generations=[ChatGeneration(message=self._respond(messages))])

    async def _agenerate(self, messages, *args, **options):
        await self.probe.model(_prompt_of(messages), self.label)
        return ChatResult(generations=[ChatGeneration(message=self._respond(messages))])

    def _stream(self, messages, *args, **options):
        self.probe.model_sync(_prompt_of(messages), self.label)
        yield from self._chunks(messages)

    async def _astream(self, messages, *args, **options):
        await self.probe.model(_prompt_of(messages), self.label)
        for chunk in self._chunks(messages):
            yield chunk


def _prompt_of(messages):
    return [
        [one.type, one.content, getattr(one, "tool_calls", []), getattr(one, "tool_call_id", "")] for one in messages
    ]


def model(probe, *script, **fields):
    return Model(probe=probe, script=list(script), **fields)


def logged_tool(probe, name):
    """It takes an order's number, and works in sync and async graphs."""

    def run(order: int):
        probe.tool_sync(name, order=order)
        return f"{name} {order}: done"

    async def run_async(order: int):
        await probe.tool(name, order=order)
        return f"{name} {order}: done"

    return StructuredTool.from_function(run, run_async, name=name, description=f"The tool {name}.")


def unhosted(graph):
    graph = copy.copy(graph)
    graph.checkpointer = InMemorySaver()
    config = {"configurable": {"thread_id": "ann"}}
    seen = set()

    async def take(turn):
        if isinstance(turn, Answer):
            given, context = _resumption(await graph.aget_state(config), turn), None
        else:
            given, context = _input_of(turn), turn.context
        output = await graph.ainvoke(given, config, context=context)
        state = await graph.aget_state(config)
        requests = tuple(request for _, requests in _waiting(state) for request in requests)
        for message in state.values.get("messages", ()) if isinstance(state.values, dict) else ():
            if _is_speech(message) and message.id not in seen:
                seen.add(message.id)
                take.said.append(message.text)
        if isinstance(output, dict):
            output = {key: value for key, value in output.items() if key != "__interrupt__"} or None
        if isinstance(output, str):
            return TurnResponse(output, requests=requests)
        if not isinstance(output, dict) or "messages" not in output:
            return TurnResponse(output=output, requests=requests)
        last, structured = output.pop("messages")[-1], output.pop("structured_response", None)
        has_text = last.type == "ai" or (last.type == "tool" and structured is None)
        return TurnResponse(last.text if has_text else "", structured or output or None, requests=requests)

    take.said = []  # the texts that ``messages`` has gained
    return take


def _is_speech(message):
    is_from_agent = isinstance(message, AIMessage) or (isinstance(message, HumanMessage) and message.name)
    return is_from_agent and message.text


def _input_of(turn):
    if not turn.text:
        return turn.data
    images = [
        {"type": "image", "mime_type": file.media_type, "base64": base64.b64encode(file.content).decode()}
        for file in turn.files
    ]
    message = HumanMessage([{"type": "text", "text": turn.text}, *images] if images else turn.text)
    return {**(turn.data or {}), "messages": [message]}


def _waiting(state):
    """Each interrupt, with the requests that a client would show for it."""
    if state.next and not state.interrupts:
        yield None, [InputRequest("", "approval")]
    for interrupt in state.interrupts:
        value = interrupt.value
        if isinstance(value, str):
            yield interrupt, [InputRequest("", "question", value)]
        else:
            actions = value.get("action_requests", [value])
            yield interrupt, [InputRequest("", "approval", "", action["name"], action["args"]) for action in actions]


def _resumption(state, answer):
    resume = {}
    for interrupt, requests in _waiting(state):
        if interrupt is None:
            return None
        if isinstance(interrupt.value, str):
            resume[interrupt.id] = answer.to(requests[0])
        else:
            decisions = [_decision(request, answer.to(request)) for request in requests]
            resume[interrupt.id] = {"decisions": decisions} if "action_requests" in interrupt.value else decisions[0]
    return Command(resume=resume)


def _decision(request, answer):
    answer = answer if isinstance(answer, dict) else {"approved": answer}
    if "arguments" in answer:
        return {"type": "edit", "edited_action": {"name": request.tool, "args": answer["arguments"]}}
    if "reason" in answer:
        return {"type": "reject", "message": answer["reason"]}
    return {"type": "approve" if answer["approved"] else "reject"}
