"""A support agent, once for Pydantic AI and once for LangGraph, with a scripted model and tools that keep a journal.

A message is its id and a wish, such as ``u7.m0 mail``. Each run of a tool returns a new *receipt*. The model's last
words list the ids, photos and receipts in its prompt, so the audit can tell what it remembers.
"""

from __future__ import annotations

import asyncio
import json
import random
import secrets
from base64 import b64decode
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.language_models.chat_models import agenerate_from_stream
from langchain_core.messages import AIMessageChunk, BaseMessage
from langchain_core.outputs import ChatGenerationChunk, ChatResult
from pydantic_ai import Agent, BinaryContent, RunContext
from pydantic_ai.messages import ModelMessage
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel

from tools.chaos_program.day.terms import (
    ANSWER_TIMEOUT_S,
    FINISHED,
    GRAPH,
    GROUP,
    PYDANTIC,
    RECEIPT,
    TOOLS_FOR,
    photo_id,
)
from zmqagents import ZmqAgentRuntime
from zmqagents.conversations import TurnEnded, host
from zmqagents.conversations.replay.recording import LOST_RESULT

FAILING_SHARE = 0.1
MODEL_S, TOOL_S = 0.4, 0.5  # at most


class Said(NamedTuple):
    """An item of a prompt, in either framework."""

    role: str
    """``"user"``, ``"photo"`` or ``"tool"``."""
    text: str


class ToolUse(NamedTuple):
    """The model's call of a tool."""

    name: str
    arguments: str
    id: str


@dataclass
class Customer:
    """The ``deps``, whose field is persisted."""

    receipts: list[str] = field(default_factory=list)


class Support:
    """What both agents do, in one worker. ``record`` writes to its journal, and ``mail`` to the approver's inbox."""

    def __init__(self, record: Callable[..., None], mail: Callable[[str], None], seed: str) -> None:
        self._record = record
        self._mail = mail
        self._random = random.Random(seed)

    async def respond(self, prompt: Sequence[Said]) -> AsyncIterator[str | ToolUse]:
        """Call the next tool that the last message needs, or else list the prompt. Some calls fail halfway."""
        last = max(index for index, said in enumerate(prompt) if said.role == "user")
        message, wish, *_ = prompt[last].text.split()
        results = [said.text for said in prompt[last:] if said.role == "tool"]
        self._record("prompted", message=message, results=results)
        await asyncio.sleep(self._random.uniform(0, MODEL_S / 2))
        remaining = TOOLS_FOR[wish][len(results) :]
        if not remaining:
            yield "Done:"
        await asyncio.sleep(self._random.uniform(0, MODEL_S / 2))
        if self._random.random() < FAILING_SHARE:
            self._record("model failed", message=message, results=results)
            raise ConnectionError("the provider is overloaded")
        if remaining:
            yield ToolUse(remaining[0], json.dumps({"message": message}), secrets.token_hex(6))
            return
        for said in prompt:
            if said.text == LOST_RESULT:
                yield f" {FINISHED}"
            elif said.role != "tool" or said.text.startswith(RECEIPT):
                yield f" {said.text.split()[0]}"

    async def use(self, tool: str, message: str, customer: Customer | None = None) -> str:
        """Run a tool, and return its receipt."""
        receipt = f"{RECEIPT}{tool}-{secrets.token_hex(4)}"
        self._record("began", tool=tool, message=message, receipt=receipt, deps=customer and customer.receipts)
        await asyncio.sleep(self._random.uniform(0, TOOL_S))
        if customer is not None:
            customer.receipts.append(receipt)
        self._record("ended", tool=tool, message=message, receipt=receipt)
        return receipt

    async def notify(self, ended: TurnEnded) -> None:
        """Mail the approver the id of each request, with its message and its deadline."""
        self._record("notified", turn=ended.turn_id)
        for request in ended.requests:
            expires_s = request.expires and request.expires.timestamp()
            self._mail(f"{request.approval_id} {request.arguments['message']} {expires_s}")


def _pydantic_agent(support: Support, instructions: str) -> Agent[Customer, str]:
    async def stream(messages: list[ModelMessage], _: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
        prompt = []
        for part in (part for message in messages for part in message.parts):
            if part.part_kind == "tool-return":
                prompt.append(Said("tool", str(part.content)))
            elif part.part_kind == "user-prompt":
                text, *files = [part.content] if isinstance(part.content, str) else part.content
                prompt.append(Said("user", str(text)))
                prompt += (Said("photo", photo_id(file.data)) for file in files if isinstance(file, BinaryContent))
        async for one in support.respond(prompt):
            yield one if isinstance(one, str) else {0: DeltaToolCall(one.name, one.arguments, tool_call_id=one.id)}

    agent = Agent(FunctionModel(stream_function=stream), deps_type=Customer, instructions=instructions)

    @agent.tool  # type: ignore[untyped-decorator]
    async def mail(ctx: RunContext[Customer], message: str) -> str:
        return await support.use("mail", message, ctx.deps)

    @agent.tool(requires_approval=True)  # type: ignore[untyped-decorator]
    async def refund(ctx: RunContext[Customer], message: str) -> str:
        return await support.use("refund", message, ctx.deps)

    return agent


class _ChatModel(BaseChatModel):  # type: ignore[misc]
    support: Support

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, *_: Any, **__: Any) -> _ChatModel:
        return self

    def _generate(self, *_: Any, **__: Any) -> ChatResult:
        raise NotImplementedError("the model is asynchronous")

    async def _agenerate(self, messages: list[BaseMessage], *_: Any, **__: Any) -> ChatResult:
        return await agenerate_from_stream(self._astream(messages))

    async def _astream(self, messages: list[BaseMessage], *_: Any, **__: Any) -> AsyncIterator[ChatGenerationChunk]:
        prompt = []
        for message in messages:
            if message.type in ("human", "tool"):
                prompt.append(Said("user" if message.type == "human" else "tool", message.text))
                images = (block for block in message.content_blocks if block["type"] == "image")
                prompt += (Said("photo", photo_id(b64decode(image["base64"]))) for image in images)
        async for one in self.support.respond(prompt):
            if isinstance(one, str):
                chunk = AIMessageChunk(one)
            else:
                call = {"name": one.name, "args": one.arguments, "id": one.id, "index": 0}
                chunk = AIMessageChunk("", tool_call_chunks=[call])
            yield ChatGenerationChunk(message=chunk)


def _graph(support: Support, instructions: str) -> Any:
    async def mail(message: str) -> str:
        """Send a mail."""
        return await support.use("mail", message)

    async def refund(message: str) -> str:
        """Refund an order."""
        return await support.use("refund", message)

    approval = HumanInTheLoopMiddleware(interrupt_on={"refund": True})
    return create_agent(_ChatModel(support=support), [mail, refund], system_prompt=instructions, middleware=[approval])


async def register(runtime: ZmqAgentRuntime, support: Support, release: int) -> None:
    """Host both agents. Each release has other instructions."""
    instructions = f"You are release {release} of the support agent."
    common: dict[str, Any] = {
        "approvers": {"refund": GROUP},
        "approvers_see_message": True,
        "answer_timeout_s": ANSWER_TIMEOUT_S,
        "on_turn_ended": support.notify,
    }
    await host(runtime, _graph(support, instructions), name=GRAPH, **common)
    await host(
        runtime,
        _pydantic_agent(support, instructions),
        name=PYDANTIC,
        options=lambda _: {"deps": Customer()},
        persisted_fields=["receipts"],
        **common,
    )
