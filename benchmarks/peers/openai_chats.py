"""OpenAI's Agents SDK with a model in the same process: a long conversation, and a run with many approvals.

The conversation's turns are like those of ``langgraph_turns``, but the prompt has only the last items. They are
submitted, or come from an AG-UI page whose requests go straight to the app. Without the option ``hosted``, there are
only the approvals, between which the ``RunState`` is kept as JSON.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable
from typing import Any

import agents
import httpx
from agents.testing import assistant_message, function_call
from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.conversations import Conversation, host
from zmqagents.http import create_app

from .ag_ui_client import Message, run_ag_ui
from .base import Adapter, Address
from .databases import Database
from .long_chats import NAME, LongChat, page, response_to, summary, texts

PROMPT_ITEMS = 40
ITEMS_PER_TURN = 4
MAX_MODEL_CALLS = 1_000


class InstantModel(agents.Model):
    """Streams the item that a function returns for the prompt. The SDK's ``ScriptedModel`` would copy every prompt."""

    def __init__(self, respond: Callable[[Any], Any]) -> None:
        self._respond = respond

    async def get_response(self, *_: Any, **__: Any) -> Any:
        """Raise NotImplementedError, since all runs stream."""
        raise NotImplementedError

    async def stream_response(self, system_instructions: Any, input: Any, *_: Any, **__: Any) -> AsyncIterator[Any]:  # noqa: A002
        """Yield a text word by word, and then the whole response."""
        item = self._respond(input)
        for word in item.content[0].text.split() if item.type == "message" else ():
            place: Any = {"item_id": item.id, "output_index": 0, "content_index": 0, "sequence_number": 0}
            yield ResponseTextDeltaEvent(type="response.output_text.delta", delta=f"{word} ", logprobs=[], **place)
        response = Response.model_construct(id=uuid.uuid4().hex, output=[item], status="completed")
        yield ResponseCompletedEvent(type="response.completed", response=response, sequence_number=0)


async def look_up() -> str:
    """Look up the answer."""
    return next(texts)


async def read(number: int) -> str:
    """Read a page."""
    return page(number)


def _read_next(items: list[Any]) -> Any:
    calls, done = int(items[0]["content"]), len(items) // 2
    if done < calls:
        return function_call("read", {"number": done}, call_id=f"call-{done}")
    is_intact = [item["output"] for item in items[2::2]] == [page(number) for number in range(calls)]
    return assistant_message(summary(done, is_intact=is_intact))


def _trimming(_turn: Any) -> dict[str, Any]:
    return {"run_config": agents.RunConfig(session_settings=agents.SessionSettings(limit=PROMPT_ITEMS))}


class Chats(LongChat):
    """Runs both agents."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        own: dict[str, Command] = {
            "load_page": self.load_page,
            "take_page_turns": self.take_page_turns,
            "approve_pages": self.approve_pages,
        }
        return super().commands() | own

    async def start(self, address: Address) -> Address:
        """See Side."""
        agents.set_tracing_disabled(disabled=True)
        tool = agents.function_tool(read, needs_approval=True)
        self._reader = agents.Agent("reader", model=InstantModel(_read_next), tools=[tool])
        if self.options.get("hosted"):
            runtime = await self.open_runtime(address)
            clerk = agents.Agent(NAME, model=InstantModel(self._respond), tools=[agents.function_tool(look_up)])
            await host(runtime, clerk, options=_trimming)
            await host(runtime, self._reader, options=lambda _: {"max_turns": MAX_MODEL_CALLS})
            transport = httpx.ASGITransport(create_app(runtime, conversations=[NAME]))
            client = httpx.AsyncClient(transport=transport, base_url="http://localhost")
            self._client = await self.stack.enter_async_context(client)
        return address

    def _respond(self, items: list[Any]) -> Any:
        if "output" not in items[-1]:
            return function_call("look_up", {}, call_id=uuid.uuid4().hex)
        self._items_seen, self._answer = len(items), f"{next(texts)} "
        return assistant_message(self._answer, item_id=uuid.uuid4().hex)

    def _check(self, answer: str) -> None:
        earlier_items = min(self.turns * ITEMS_PER_TURN, PROMPT_ITEMS)
        if answer != self._answer or self._items_seen != earlier_items + ITEMS_PER_TURN - 1:
            raise BenchError(f"after {self.turns} turns, {self._items_seen} items have led to {answer!r:.80}")

    async def take_turn(self) -> None:
        """See LongChat."""
        self._check(await self.submit())

    async def load_page(self) -> None:
        """Open the conversation in a new page."""
        self._page: list[Message] = []
        await run_ag_ui(self._client, NAME, self.id, self._page)

    async def take_page_turns(self, count: int) -> None:
        """Take turns from that page. Raises BenchError unless it shows each answer."""
        for _ in range(count):
            await run_ag_ui(self._client, NAME, self.id, self._page, next(texts))
            self._check(self._page[-1]["content"])
            self.turns += 1

    async def approve_pages(self, calls: int) -> None:
        """Approve each call of a run. Raises BenchError unless each asks once, and the model gets all results."""
        approve = self._approve_hosted if self.options.get("hosted") else self._approve_alone
        if (outcome := await approve(str(calls))) != (calls, summary(calls)):
            raise BenchError(f"the approvals and the answer of {calls} calls are {outcome}")

    async def _approve_hosted(self, text: str) -> tuple[int, str]:
        chat = Conversation(self.runtime, "reader", uuid.uuid4().hex)
        approvals, response = 0, await response_to(await chat.submit(text))
        while response.requests:
            approvals += 1
            response = await response_to(await chat.answer({response.requests[0].id: True}))
        return approvals, response.text

    async def _approve_alone(self, text: str) -> tuple[int, str]:
        approvals = 0
        given: Any = text
        while True:
            result = agents.Runner.run_streamed(self._reader, given, max_turns=MAX_MODEL_CALLS)
            async for _event in result.stream_events():
                pass
            if not result.interruptions:
                return approvals, result.final_output
            approvals += 1
            given = await agents.RunState.from_string(self._reader, result.to_state().to_string())
            given.approve(given.get_interruptions()[0])


ADAPTER = Adapter(Chats, host=Database)
