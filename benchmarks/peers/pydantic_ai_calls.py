"""A turn of Pydantic AI with many tool calls, and large ``deps``.

With ``notes``, each call appends a page to ``deps``. With ``rows``, it returns the page, and ``deps`` hold a table that
never changes.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from pydantic_ai import Agent, RunContext, UsageLimits
from pydantic_ai.models import function
from pydantic_ai.usage import RequestUsage

from zmqagents.conversations import host

from .base import Adapter, Address
from .databases import Database
from .long_chats import PageReader, page, summary

ROWS = 2_000


@dataclass
class Research:
    """The ``deps``."""

    rows: list[dict[str, Any]]
    notes: list[str] = field(default_factory=list)


async def read(ctx: RunContext[Research], number: int) -> str:
    """Read a page."""
    if ctx.deps.rows:
        return page(number)
    ctx.deps.notes.append(page(number))
    return f"{len(ctx.deps.notes)} notes"


async def _model(work: str, messages: list[Any], _: function.AgentInfo) -> AsyncIterator[Any]:
    calls, done = int(messages[0].parts[-1].content), len(messages) // 2
    if done < calls:
        yield {0: function.DeltaToolCall("read", f'{{"number": {done}}}', tool_call_id=f"call-{done}")}
        return
    expected = [page(number) if work == "rows" else f"{number + 1} notes" for number in range(calls)]
    yield summary(done, is_intact=[message.parts[0].content for message in messages[2::2]] == expected)


def _options(work: str, _turn: Any) -> dict[str, Any]:
    rows = [{"id": n, "name": f"Article {n}", "price": n / 4} for n in range(ROWS if work == "rows" else 0)]
    return {"deps": Research(rows), "usage_limits": UsageLimits(request_limit=None)}


class Reader(PageReader):
    """Hosts the agents."""

    async def start(self, address: Address) -> Address:
        """See Side."""
        # The scripted model would otherwise split the whole history into words, which a real one doesn't.
        function._estimate_usage = lambda *_, **__: RequestUsage()  # noqa: SLF001
        runtime = await self.open_runtime(address)
        for work in ("notes", "rows"):
            model = function.FunctionModel(stream_function=partial(_model, work), model_name="scripted")
            agent = Agent(model, deps_type=Research, tools=[read])
            await host(runtime, agent, name=work, options=partial(_options, work))
        return address


ADAPTER = Adapter(Reader, host=Database)
