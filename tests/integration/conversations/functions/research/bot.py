"""A research bot on OpenAI's Agents SDK. Its manager knows nothing of jobs, and is recorded as a whole."""

import asyncio
from dataclasses import dataclass, field

from agents import (
    Agent,
    OpenAIResponsesModel,
    RunContextWrapper,
    Runner,
    custom_span,
    function_tool,
    set_tracing_disabled,
    trace,
)
from autogen_core import MessageContext, RoutedAgent, rpc
from pydantic import BaseModel

from zmqagents.conversations import recorded

set_tracing_disabled(True)


class Plan(BaseModel):
    queries: list[str]


@dataclass
class Findings:
    sources: list[str] = field(default_factory=list)


class Manager:
    def __init__(self, services):
        @function_tool
        async def search(ctx: RunContextWrapper[Findings], query: str) -> str:
            page = await services.search(query)
            ctx.context.sources.append(page)
            return page

        def agent(name, **options):
            model = OpenAIResponsesModel(name, services.client)
            return Agent(name, instructions=f"You are the {name}.", model=model, **options)

        self.planner = agent("planner", output_type=Plan)
        self.searcher = agent("searcher", tools=[search, function_tool(services.read)])
        self.writer = agent("writer")

    async def run(self, subject):
        with trace("research"):
            plan = (await Runner.run(self.planner, subject)).final_output_as(Plan)
            findings = Findings()
            summaries = await self.search_all(plan, findings)
            return {**await self.write(subject, summaries), "sources": sorted(findings.sources)}

    async def search_all(self, plan, findings):
        with custom_span("searches"):
            tasks = [asyncio.create_task(self.search(query, findings)) for query in plan.queries]
            summaries = [await task for task in asyncio.as_completed(tasks)]
            return [summary for summary in summaries if summary is not None]

    async def search(self, query, findings):
        try:
            return (await Runner.run(self.searcher, query, context=findings)).final_output
        except Exception:  # noqa: BLE001 - the report does without this search
            return None

    async def write(self, subject, summaries):
        run = Runner.run_streamed(self.writer, "\n".join([subject, *summaries]))
        events = [event.data async for event in run.stream_events() if event.type == "raw_response_event"]
        streamed = "".join(event.delta for event in events if event.type == "response.output_text.delta")
        return {"report": run.final_output, "streamed": streamed, "tokens": run.context_wrapper.usage.total_tokens}


class Researcher(RoutedAgent):
    def __init__(self, services):
        super().__init__("Researches a subject")
        self.manager = Manager(services)

    @rpc
    async def on_subject(self, message: str, ctx: MessageContext) -> dict:
        return await recorded("research", self.manager.run, message)
