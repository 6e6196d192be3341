"""A small agent on AutoGen Core alone, and a way to run any function as a job's handler."""

import asyncio
import uuid
from collections import Counter

from autogen_core import AgentId, CancellationToken, FunctionCall, MessageContext, RoutedAgent, rpc
from autogen_core.models import (
    AssistantMessage,
    ChatCompletionClient,
    CreateResult,
    FunctionExecutionResult,
    FunctionExecutionResultMessage,
    RequestUsage,
    UserMessage,
)
from autogen_core.tools import FunctionTool

from tests.support.clusters import within
from zmqagents import Retry


class Clerk(ChatCompletionClient):
    """Its own model. That calls the tool "mail" for a task with this word, and numbers its answers to each task."""

    create_stream = close = actual_usage = total_usage = count_tokens = remaining_tokens = None
    capabilities = model_info = None

    def __init__(self):
        self.calls = Counter()
        """The finished calls: "model TASK" and "mail TASK"."""
        self.outages = Counter()
        """How often the call that ends each task has yet to fail."""
        self.delays_s = {}

    async def create(self, messages, **_):
        task = next(message.content for message in reversed(messages) if isinstance(message, UserMessage))
        is_last = "mail" not in task or not isinstance(messages[-1], UserMessage)
        await asyncio.sleep(self.delays_s.get(task, 0))
        if is_last and self.outages[task]:
            self.outages[task] -= 1
            raise ConnectionError("the provider is down")
        self.calls[f"model {task}"] += 1
        content = f"{task} {self.calls[f'model {task}']}" if is_last else [FunctionCall(uuid.uuid4().hex, "{}", "mail")]
        return CreateResult(finish_reason="stop", content=content, usage=RequestUsage(2, 1), cached=False)

    async def run(self, task, memory=None, before_mail=None):
        async def mail() -> str:
            if before_mail is not None:
                await before_mail()
            self.calls[f"mail {task}"] += 1
            return "sent"

        messages = [] if memory is None else memory
        messages.append(UserMessage(content=task, source="user"))
        while not isinstance(content := (await self.create(messages)).content, str):
            sent = await FunctionTool(mail, "Sends a mail").run_json({}, CancellationToken())
            result = FunctionExecutionResult(content=sent, name="mail", call_id=content[0].id)
            messages.append(AssistantMessage(content=content, source="clerk"))
            messages.append(FunctionExecutionResultMessage(content=[result]))
        return content


async def submitted(runtime, handle, attempts=2):
    """A job whose handler is ``handle()``."""

    class Office(RoutedAgent):
        @rpc
        async def on_task(self, message: str, ctx: MessageContext) -> str:
            return str(await handle())

    agent = AgentId(f"office_{uuid.uuid4().hex}", "a")
    await Office.register(runtime, agent.type, lambda: Office("Handles tasks"))
    return await runtime.submit("", agent, retry=Retry(attempts=attempts, backoff_s=0.01))


async def outcome_of(job):
    """Its result, and its warnings."""
    return await within(job.result()), list((await job.status()).warnings)


async def difference_of(job):
    """Wait until the job is blocked, and return why."""

    async def poll():
        while not (error := (await job.status()).last_error or "").startswith("blocked: "):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return error

    return await within(poll())


def failing_once(error=ValueError):
    """A function that raises at its first call."""
    errors = [error("only once")]

    def fail():
        if errors:
            raise errors.pop()

    return fail
