"""Deep research on Pydantic AI: rounds of searches until a critic finds no gap. Each run is recorded by itself."""

import asyncio
from dataclasses import dataclass, field
from itertools import count

from autogen_core import MessageContext, RoutedAgent, rpc
from pydantic import BaseModel
from pydantic_ai import Agent, ModelRetry, RunContext, RunUsage
from pydantic_ai.models.openai import OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from tests.integration.conversations.functions.research.services import Services
from zmqagents.conversations import recorded


class Plan(BaseModel):
    queries: list[str]


@dataclass
class Deps:
    services: Services
    sources: list[str] = field(default_factory=list)


async def search(ctx: RunContext[Deps], query: str) -> str:
    page = await ctx.deps.services.search(query)
    ctx.deps.sources.append(page)
    return page


def read(ctx: RunContext[Deps], page: str) -> str:
    return ctx.deps.services.read(page)


def require_sources(ctx: RunContext[Deps], report: str) -> str:
    if "Sources" not in report:
        raise ModelRetry(f"Add the line 'Sources: {len(ctx.deps.sources)}'.")
    return report


class Researcher(RoutedAgent):
    def __init__(self, services):
        def agent(name, **options):
            model = OpenAIResponsesModel(name, provider=OpenAIProvider(openai_client=services.client))
            return Agent(model, name=name, instructions=f"You are the {name}.", deps_type=Deps, **options)

        super().__init__("Researches a subject")
        self.services = services
        self.planner = agent("planner", output_type=Plan)
        self.searcher = agent("searcher", tools=[search, read])
        self.critic = agent("critic", output_type=Plan)
        self.writer = agent("writer")
        self.writer.output_validator(require_sources)

    @rpc
    async def on_subject(self, message: str, ctx: MessageContext) -> dict:
        deps, usage, notes = Deps(self.services), RunUsage(), [message]

        async def ask(name, agent, prompt):
            return (await recorded(name, agent.run, prompt, deps=deps, usage=usage)).output

        plan = await ask("plan", self.planner, message)
        for number in count():
            if not plan.queries:
                break
            searches = [ask(f"search-{number}-{n}", self.searcher, query) for n, query in enumerate(plan.queries)]
            notes += await asyncio.gather(*searches)
            plan = await ask(f"gaps-{number}", self.critic, "\n".join(notes))
        report = await ask("write", self.writer, "\n".join(notes))
        counts = [usage.requests, usage.tool_calls, usage.total_tokens]
        return {"report": report, "sources": sorted(deps.sources), "usage": counts}
