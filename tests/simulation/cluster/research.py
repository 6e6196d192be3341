"""A planner, parallel searches and a writer, whose model and tool are the outside world of ``office.py``."""

import asyncio

from autogen_core import CancellationToken
from autogen_core.models import ChatCompletionClient, CreateResult, RequestUsage, UserMessage
from autogen_core.tools import FunctionTool

from zmqagents import durable_sleep
from zmqagents.conversations import recorded
from zmqagents.conversations.functions import core_tools  # noqa: F401 - else a thread would import it


class Model(ChatCompletionClient):
    """Answers differently each time. If the work is flaky, it fails once for the first search and for the report."""

    create_stream = close = actual_usage = total_usage = count_tokens = remaining_tokens = None
    capabilities = model_info = None

    def __init__(self, work, service):
        self._failing = ("summarize 0", "write") if work.flaky else ()
        self._service = service

    async def create(self, messages, **_):
        task, *sources = (message.content for message in messages)
        answer = await self._service.call(task, *sources, failures=int(task in self._failing))
        return CreateResult(finish_reason="stop", content=str(answer), usage=RequestUsage(1, 1), cached=False)

    async def answer(self, task, *sources):
        asked = self.create([UserMessage(content=str(text), source="user") for text in (task, *sources)])
        return (await self._service.value(task, asked)).content


async def research(work, service):
    model = Model(work, service)

    async def look_up(number: int) -> int:
        return await service.call(f"look up {number}")

    async def search(number, plan):
        await model.answer(f"choose {number}", plan)
        call = FunctionTool(look_up, "").run_json({"number": number}, CancellationToken())
        return await model.answer(f"summarize {number}", await service.value(f"look up {number}", call))

    async def whole():
        plan = await model.answer("plan")
        runs = (search(one, plan) if one % 2 else recorded("search", search, one, plan) for one in range(work.count))
        summaries = await asyncio.gather(*runs)
        await durable_sleep("review", 1)
        await service.step("mail", await model.answer("write", *summaries))
        return len(summaries)

    return await recorded("research", whole)
