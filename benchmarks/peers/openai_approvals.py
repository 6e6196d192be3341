"""A run of OpenAI's Agents SDK with many approvals, and a model in the same process.

Without the option ``hosted``, the ``RunState`` is kept as JSON between the approvals.
"""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator, Callable
from typing import Any

import agents
from agents.testing import assistant_message, function_call
from openai.types.responses import Response, ResponseCompletedEvent, ResponseTextDeltaEvent

from benchmarks.serving import Command
from benchmarks.wire import BenchError
from zmqagents.conversations import Conversation, host

from .base import Adapter, Address
from .databases import Database
from .long_chats import HostingSide, page, response_to, summary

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


async def read(number: int) -> str:
    """Read a page."""
    return page(number)


def _read_next(items: list[Any]) -> Any:
    calls, done = int(items[0]["content"]), len(items) // 2
    if done < calls:
        return function_call("read", {"number": done}, call_id=f"call-{done}")
    is_intact = [item["output"] for item in items[2::2]] == [page(number) for number in range(calls)]
    return assistant_message(summary(done, is_intact=is_intact))


class Approver(HostingSide):
    """Runs the agent, and approves its calls."""

    def commands(self) -> dict[str, Command]:
        """See Side."""
        return super().commands() | {"approve_pages": self.approve_pages}

    async def start(self, address: Address) -> Address:
        """See Side."""
        agents.set_tracing_disabled(disabled=True)
        tool = agents.function_tool(read, needs_approval=True)
        self._reader = agents.Agent("reader", model=InstantModel(_read_next), tools=[tool])
        if self.options.get("hosted"):
            runtime = await self.open_runtime(address)
            await host(runtime, self._reader, options=lambda _: {"max_turns": MAX_MODEL_CALLS})
        return address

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


ADAPTER = Adapter(Approver, host=Database)
